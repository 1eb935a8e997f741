"""Random commands, pauses, disconnects and restarts: the broker must reply exactly as the oracle does."""

from tests.fuzz.seeds import machine_test
from tests.mailbox.mailbox_machine import MailboxMachine

test_mailbox_behaves_like_the_oracle = machine_test(MailboxMachine, steps=40, fast=10)
