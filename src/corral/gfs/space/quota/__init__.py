"""Quotas for users, groups and directories (docs/design/quotas.md)."""
