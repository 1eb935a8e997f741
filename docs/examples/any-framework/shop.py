"""The shop behind the agents in this folder. It only prints what a real one would do."""


def look_up(order: int) -> str:
    print("looked up order", order)
    return "paid, and not delivered"


def refund(order: int) -> str:
    print("refunded order", order)
    return "refunded"
