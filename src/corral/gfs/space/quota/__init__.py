"""Quotas for users, groups and directories (docs/internals/design/quotas.md)."""
