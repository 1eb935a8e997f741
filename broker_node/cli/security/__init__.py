"""The commands for users, grants, tenants, keys, saved contexts, the policy and the audit log."""
