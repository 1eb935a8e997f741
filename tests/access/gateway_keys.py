"""An access document with tenants, and the API keys that their users show at gateways."""

from broker_node.access.rules.identities import new_api_key
from mq9.access.tenants import grants_of

KEYS = {name: new_api_key(name) for name in ("acme", "beta", "partner", "reader")}
DOCUMENT = "\n".join(
    (
        *(
            line
            for name in ("acme", "beta")
            for line in (f"tenant {name} prefix=always", *grants_of(name))
        ),
        *(line.replace(" key=", f" groups=tenant:{name} key=") for name, (_, line) in KEYS.items()),
        "partner may send acme.payroll",
        "reader may receive acme.payroll",
    )
)
