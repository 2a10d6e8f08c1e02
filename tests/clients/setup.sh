# shellcheck shell=bash
# Installs the client libraries and linters under target/, and puts them on the search paths. Source it in the repository's root.

.ci/debian-packages openssl php-cli php-redis prometheus-redis-exporter python3-venv redis-tools ruby ruby-redis ruby-sidekiq
.ci/debian-packages iproute2 nftables php-illuminate-{events,queue,redis} util-linux
.ci/debian-packages php-symfony-{dependency-injection,event-dispatcher,redis-messenger}
if ! command -v npm >/dev/null; then
  . tests/scripts/conda.sh
  conda_tools node nodejs=26
fi
export HAYSTACK_TARGET
HAYSTACK_TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
installed=$HAYSTACK_TARGET/clients
pins=(tests/clients/{requirements.txt,package.json,package-lock.json})
# Suites that run side by side take turns.
exec {lock}< tests/clients/requirements.txt
flock "$lock"
if ! cat "${pins[@]}" | cmp -s - "$installed/pins"; then
  /usr/bin/python3 -m venv --clear "$installed/venv"
  "$installed/venv/bin/pip" install --quiet --disable-pip-version-check --requirement tests/clients/requirements.txt
  cp tests/clients/package{,-lock}.json "$installed"
  npm ci --prefix "$installed" --engine-strict --ignore-scripts --no-audit --no-fund --loglevel error
  cat "${pins[@]}" > "$installed/pins"
fi
exec {lock}<&-
export PATH=$installed/venv/bin:$installed/node_modules/.bin:$PATH NODE_PATH=$installed/node_modules
export PYTHONDONTWRITEBYTECODE=1
