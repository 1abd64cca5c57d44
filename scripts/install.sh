#!/bin/sh
# Makes the virtual environment $1 with Shoal (editable) and its development tools; further words are
# for pip, instead of those. SHOAL_INSTALLER=uv is quicker, but knows nothing of pip's settings.
#
# The trap this script avoids: on Linux a plain `pip install torch` brings gigabytes of CUDA,
# also where there is no GPU. So torch is installed first and alone, as a CPU build unless there is
# an NVIDIA GPU. What torch needs comes with everything else from the ordinary index: that of the
# CPU builds has few versions of it, and seldom those of constraints.txt.
set -eu
venv=${1:-.venv}
[ $# -eq 0 ] || shift
[ $# -ne 0 ] || set -- --editable '.[dev,plots,lora,bitsandbytes,docs]'
python=${PYTHON:-python3}
torch_cpu_index=${SHOAL_TORCH_CPU_INDEX:-https://download.pytorch.org/whl/cpu}
torch=$(sed -n 's/^torch==//p' constraints.txt)

fail() {
    echo "$*" >&2
    exit 1
}

"$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
    fail "shoal needs Python 3.11 or newer; $("$python" --version 2>&1) was found." \
        "Try: make install PYTHON=python3.12"
if [ ! -x "$venv/bin/pip" ]; then
    "$python" -m venv "$venv" ||
        fail "making a virtual environment failed; on Debian and Ubuntu: apt-get install python3-venv"
fi

pip() {
    "$venv/bin/python" -m pip --disable-pip-version-check install --quiet \
        --constraint constraints.txt "$@"
}
uv() {
    "$venv/bin/uv" pip install --quiet --python "$venv/bin/python" --constraint constraints.txt "$@"
}
has_torch() {
    "$venv/bin/python" -c '
import importlib.metadata, sys
sys.exit(importlib.metadata.version("torch").split("+")[0] != sys.argv[1])' "$torch" 2>/dev/null
}
has_gpu() { command -v nvidia-smi >/dev/null 2>&1 && nvidia-smi -L >/dev/null 2>&1; }

# pip draws bars on a terminal alone, and one for each of the packages. What it has fetched lies in
# TMPDIR until all of it is unpacked.
megabytes() { awk '{ kilobytes += $1 } END { printf "%d MB", kilobytes / 1000 }'; }
tell() {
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
tell &
teller=$!
trap 'kill $teller 2>/dev/null; rm -rf "$TMPDIR"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

if has_torch; then
    echo "1/2 torch $torch is there"
elif has_gpu || [ "$(uname -s)" != Linux ]; then
    echo "1/2 torch $torch (the ordinary build: on Linux it needs gigabytes of CUDA)"
    pip --no-deps torch || fail "torch was not installed, for the reason above; then try again"
else
    echo "1/2 torch $torch (CPU build, about 200 MB)"
    # Where pip is set up with an index or a folder of its own, that may have the build too.
    pip --no-deps "torch==$torch+cpu" 2>/dev/null ||
        pip --no-deps --index-url "$torch_cpu_index" torch ||
        fail "no CPU build of torch $torch could be had from $torch_cpu_index; try again, or set" \
            "SHOAL_TORCH_CPU_INDEX to an index that has one"
fi
echo "2/2 Shoal and what it needs (about 150 packages)"
installer=pip
if [ "${SHOAL_INSTALLER:-pip}" = uv ]; then
    pip uv || fail "uv was not installed, for the reason above"
    installer=uv
fi
$installer "$@" || fail "not everything was installed, for the reason above; mend it and try again"
