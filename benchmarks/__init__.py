"""Not a namespace package, since the `benchmarks` that Opacus installs would then hide it."""
