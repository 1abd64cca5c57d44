#!/bin/sh
# Install Shoal (editable) into a virtual environment: install.sh [DIRECTORY [EXTRA,EXTRA...]]
#
# Packages are installed with uv, which is much faster than pip. If uv cannot be installed or fails,
# pip takes over. SHOAL_INSTALLER=pip or SHOAL_INSTALLER=uv allows only that installer.
set -eu
venv=${1:-.venv}
project=".${2:+[$2]}"
installer=${SHOAL_INSTALLER:-auto}
python=${PYTHON:-python3}
build=${SHOAL_TORCH_BUILD:-$(sh "$(dirname "$0")/torch_build.sh")}

fail() {
    echo "$*" >&2
    exit 1
}

case $installer in
    auto | uv | pip) ;;
    *) fail "SHOAL_INSTALLER is $installer; set it to uv or pip, or leave it unset" ;;
esac
"$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' ||
    fail "shoal needs Python 3.14 or newer; $("$python" --version 2>&1) was found." \
        "Install it, for example with: uv python install 3.14"
if [ ! -x "$venv/bin/pip" ]; then
    "$python" -m venv "$venv" ||
        fail "could not create $venv; on Debian and Ubuntu, run: apt-get install python3-venv"
fi

# Most modules are never imported, so compiling all of them would waste time and disk space.
pip() {
    "$venv/bin/python" -m pip --disable-pip-version-check install --quiet --no-compile \
        --constraint "$constraints" "$@"
}
with_uv() {
    uv=$(command -v uv) || { pip uv 2>/dev/null && uv=$venv/bin/uv; } || return 1
    # uv does not read pip's configuration, and must not bypass an index that is set there.
    index=$("$venv/bin/python" -m pip config list | sed -n "s/^[^=]*\.index-url='\(.*\)'$/\1/p")
    if [ -n "$index" ] && [ -z "${UV_DEFAULT_INDEX:-}${UV_INDEX_URL:-}" ]; then
        UV_DEFAULT_INDEX=$(echo "$index" | head -n 1)
        export UV_DEFAULT_INDEX
    fi
    "$uv" pip install --quiet --python "$venv/bin/python" --constraint "$constraints" "$@"
}

# Report progress in one line at a time. pip keeps its downloads in TMPDIR until it unpacks them.
megabytes() { awk '{ kilobytes += $1 } END { printf "%d MB", kilobytes / 1000 }'; }
report_progress() {
    pause=5
    while sleep $pause >/dev/null 2>&1 && kill -0 $$ 2>/dev/null; do
        fetched=$(find "$TMPDIR" -name '*.whl' -exec du -k {} + 2>/dev/null | megabytes)
        so_far="$(du -sk "$venv" 2>/dev/null | megabytes) installed"
        [ "$fetched" = "0 MB" ] || so_far="$fetched fetched, $so_far"
        echo "    $so_far"
        pause=$((pause + 5))
    done
}
TMPDIR=$(mktemp -d)
export TMPDIR
report_progress &
reporter=$!
trap 'kill $reporter 2>/dev/null; rm -rf "$TMPDIR"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

sh "$(dirname "$0")/install_torch.sh" "$venv" "$build"
# The installed torch stays, even if it is the last version of a build that PyTorch has dropped.
constraints=$TMPDIR/constraints.txt
sed 's/^torch==/torch<=/' constraints.txt >"$constraints"
echo "2/2 Shoal and its dependencies"
if [ "$installer" != pip ]; then
    with_uv --editable "$project" && exit
    [ "$installer" = auto ] || fail "could not install with uv; set SHOAL_INSTALLER=pip to use pip"
    echo "    could not install with uv; using pip, which is slower"
fi
pip --editable "$project" || fail "could not install Shoal; fix the error above and try again"
