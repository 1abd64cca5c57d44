#!/bin/sh
# Install torch alone into a virtual environment: install_torch.sh DIRECTORY BUILD [INDEX]
#
# On Linux a plain `pip install torch` downloads gigabytes of CUDA libraries, even without a GPU.
# So torch is installed first and alone, in the BUILD that suits the machine (torch_build.sh).
# Its dependencies come from the default index, because PyTorch's indexes rarely have the versions
# in constraints.txt. A GPU build that PyTorch has dropped is installed in its last version.
#
# Many machines reach only a mirror of the default index, and get that index's build. A build that
# SHOAL_TORCH_BUILD asks for is never replaced by another.
set -eu
python=$1/bin/python
build=${SHOAL_TORCH_BUILD:-$2}
version=$(sed -n 's/^torch==//p' constraints.txt)
index=${SHOAL_TORCH_INDEXES:-https://download.pytorch.org/whl}/$build
[ "$build" != cpu ] || index=${SHOAL_TORCH_CPU_INDEX:-$index}
index=${3:-$index}

fail() {
    echo "$*" >&2
    exit 1
}
pip() { "$python" -m pip --disable-pip-version-check "$@"; }
install() { pip install --quiet --no-compile "$@"; }
installed_version() {
    "$python" -c 'import importlib.metadata as m; print(m.version("torch"))' 2>/dev/null
}

# A firewall may drop packets, and then pip's own timeouts and retries take many minutes.
index_has_build() {
    pip index versions --timeout 10 --retries 0 --index-url "$index" torch | grep -qF "+$build"
}

install_cpu_build() {
    # An index or folder in pip's configuration may have this build too.
    install --no-deps "torch==$version+cpu" ||
        { index_has_build && install --no-deps --index-url "$index" "torch==$version+cpu"; }
}

install_gpu_build() {
    # Some libraries of these builds are only in PyTorch's index.
    index_has_build &&
        install --no-deps --upgrade --index-url "$index" "torch<=$version" &&
        grep -v '^torch==' constraints.txt |
        install --constraint /dev/stdin --extra-index-url "$index" "torch==$(installed_version)"
}

install_default_build() {
    # This also replaces a GPU build whose libraries could not be installed.
    install --no-deps --force-reinstall "torch==$version" ||
        fail "could not install torch; fix the error above and try again"
}

if [ "$(installed_version | cut -d + -f 1)" = "$version" ]; then
    echo "1/2 torch $version is already installed"
    exit
fi
case $build in
    cu132 | macos)
        echo "1/2 torch $version (default build; on Linux it needs several GB of CUDA libraries)"
        install_default_build
        exit
        ;;
    cpu)
        echo "1/2 torch $version (CPU build, about 200 MB)"
        errors=$(install_cpu_build 2>&1) && exit
        consequence="several GB, and runs on the CPU too"
        ;;
    *)
        echo "1/2 torch $version or earlier ($build build, several GB)"
        errors=$(install_gpu_build 2>&1) && exit
        consequence="several GB, and will not use this GPU"
        ;;
esac
if [ -n "${SHOAL_TORCH_BUILD:-}" ]; then
    echo "$errors" >&2
    fail "could not download the $build build of torch $version from $index; try again, or set" \
        "SHOAL_TORCH_INDEXES to a mirror of PyTorch's indexes"
fi
echo "    could not download it from $index; taking the default index's build, which is $consequence"
install_default_build
