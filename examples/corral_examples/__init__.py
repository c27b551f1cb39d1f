"""The examples of corral's guide (docs/guide/providers.md). They import only public names."""
