"""The examples of corral's guide (docs/python/providers.md). They import only public names."""
