"""The `check` and `pattern` lines of the access document."""

import pytest

from broker_node.access.rules.policy import Policy
from broker_node.access.rules.principal import Principal
from mq9.errors import Mq9Error


def test_the_most_exact_line_decides() -> None:
    patterns = ["a.b.c", "a.b.*", "a.b.>", "a.*.c", "a.*", "a.>", "*.b", ">"]
    deciding = {
        "a.b.c": "a.b.c",
        "a.b.d": "a.b.*",
        "a.b.c.d": "a.b.>",
        "a.x.c": "a.*.c",
        "a.b": "a.*",
        "a.x.y": "a.>",
    }
    deciding |= {"x.b": "*.b", "a": ">", "$x": ">"}
    for order in (patterns, patterns[::-1]):
        checks = Policy("\n".join(f"check {each}" for each in order)).checks
        assert {
            address: str(checks.line_for(address.encode())).split()[1] for address in deciding
        } == deciding
    assert Policy("check a.> any=tag").checks.line_for(b"a") is None


def test_lines_as_people_write_them() -> None:
    text = (
        "\ufeff  check\thr.>  Card = REJECT  id=quarantine into=review.in unless=anna, "
        "group:hr \r\npattern id  EMP [0-9]+ \r\n"
    )
    check = Policy(text).checks.line_for(b"hr.in")
    assert check is not None
    assert str(check) == "check hr.> Card=REJECT id=quarantine into=review.in unless=anna,group:hr"
    assert [(each.kind, str(each.action)) for each in check.find(b"", b"EMP 7")] == [
        ("id", "quarantine")
    ]


def test_users_keep_the_names_check_and_pattern() -> None:
    policy = Policy("check may send a\npattern never send a\ncheck may any=tag")
    assert policy.grants.decide(
        Principal("check"), "send", b"a", address="127.0.0.1", now_ms=0
    ).is_permitted
    assert str(policy.checks.line_for(b"may")) == "check may any=tag"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("check", "write check WHERE"),
        ("check card=reject", "write check WHERE"),
        ("check orders* card=reject", "write check WHERE"),
        ("check a cards=reject", "did you mean card?"),
        ("check a card", "write KIND=ACTION"),
        ("check a card=reject,iban=tag", "with spaces between them"),
        ("check a card=block", "reject, quarantine and tag"),
        ("check a card=tag card=reject", "twice"),
        ("check a card=quarantine", "into="),
        ("check a card=tag into=b", "belong together"),
        ("check a card=quarantine into=b~" + "t" * 22, "public address"),
        ("check a injection=reject", "wrong too often"),
        ("check a card=tag unless=anyone", "name of a user"),
        ("check > iban=tag", "another check line"),
        ("pattern x", "write pattern NAME"),
        ("pattern card a", "in use"),
        ("pattern x (?<=a)b", "RE2"),
        ("pattern x a)|(b", "RE2"),
        (r"pattern x \Qa", "RE2"),
        ("pattern x a*", "empty text"),
        (r"pattern x \pL{100}", "too large"),
        ("pattern x " + "a" * 201, "200 characters"),
    ],
)
def test_wrong_line_is_named(line: str, text: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Mq9Error, match="line 3: ") as failure:
        Policy(f"check > card=tag\n\n{line}")
    assert text in failure.value.text
    assert "t" * 22 not in failure.value.text
    assert capfd.readouterr().err == ""


def test_the_largest_policy_works() -> None:
    names = [f"p{number}" for number in range(50)]
    lines = [f"pattern {name} {name}-[a-z]{{900}}[0-9]{{900}}" for name in names]
    checks = Policy(
        "\n".join(
            [
                *lines,
                "check > card=tag iban=tag secret=tag " + " ".join(f"{name}=tag" for name in names),
            ]
        )
    ).checks
    check = checks.line_for(b"a")
    assert check is not None
    assert [each.kind for each in check.find(b"", b"p49-" + b"a" * 900 + b"1" * 900)] == ["p49"]
    with pytest.raises(Mq9Error, match="at most 50 patterns"):
        Policy("\n".join([*lines, "pattern more a"]))
