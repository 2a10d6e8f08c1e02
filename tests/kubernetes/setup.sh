# shellcheck shell=bash
# Source this in the repository's root.

. tests/scripts/conda.sh
conda_tools helm kubernetes-helm=4.2
