"""Former names of modules, for programs that import them."""
