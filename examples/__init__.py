"""Not a namespace package, since the `examples` that Opacus installs would then hide it."""
