"""Code that the tests of several directories share. tests/README.md describes its folders."""
