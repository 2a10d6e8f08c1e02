# shellcheck shell=bash
# Source this in the repository's root.

. tests/conda.sh
conda_tools helm kubernetes-helm=4.2
