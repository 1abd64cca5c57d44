#!/bin/sh
# Print the name of the PyTorch build for this machine: cu132, cu126, rocm7.14, xpu, macos or cpu.
#
# The names are those of PyTorch's package indexes. A GPU counts only if its vendor's tool lists
# it, because most integrated GPUs cannot train.
set -eu

fail() {
    echo "$*" >&2
    exit 1
}

case $(uname -s) in
    Darwin)
        [ "$(uname -m)" = arm64 ] || fail "PyTorch has no build for Intel Macs; use Docker or Linux"
        echo macos
        exit
        ;;
    MINGW* | MSYS* | CYGWIN*) fail "Shoal runs on Windows only in WSL2; see https://aka.ms/wsl" ;;
esac

if nvidia-smi -L >/dev/null 2>&1; then
    # For example "580.65.06, 8.6". Drivers that do not know this query are too old anyway.
    found=$(nvidia-smi --query-gpu=driver_version,compute_cap --format=csv,noheader | head -n 1)
    echo "$found" | awk -F', *' '{
        driver = $1 + 0; capability = $2 + 0
        # CUDA 13 needs driver 580 and Turing. CUDA 12.6 needs driver 525 and lacks Blackwell.
        if (driver >= 580 && capability >= 7.5) print "cu132"
        else if (driver >= 525 && capability >= 5 && capability < 10) print "cu126"
        else {
            print "PyTorch cannot use this NVIDIA GPU; it needs driver 580 and compute " \
                "capability 5.0 or newer" > "/dev/stderr"
            print (capability >= 10 ? "cu132" : "cpu")
        }
    }'
elif rocminfo 2>/dev/null | grep -q 'Name: *gfx'; then
    echo rocm7.14
elif xpu-smi discovery 2>/dev/null | grep -q 'Device Name'; then
    echo xpu
else
    echo cpu
fi
