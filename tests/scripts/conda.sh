# shellcheck shell=bash
# Source this in the repository's root.

# Installs pinned conda-forge packages in target/NAME, and puts them on the search path.
# usage: conda_tools NAME PACKAGE...
conda_tools() {
  local prefix
  prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/$1")
  shift
  if [ "$(cat "$prefix/pins" 2>/dev/null)" != "$*" ]; then
    if ! command -v micromamba >/dev/null; then
      echo "micromamba is needed to install $*: get it as described at" \
        "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html" >&2
      exit 2
    fi
    echo "installing from conda-forge: $*" >&2
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@" >&2
    echo "$*" > "$prefix/pins"
  fi
  export PATH=$prefix/bin:$PATH
}
