"""Which agents fit a description. docs/design/routing.md#fitness has the reasons."""
