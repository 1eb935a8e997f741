"""Another name of mq9/cards/download.py, which programs use."""

from mq9.cards.download import *  # noqa: F403  # all its names
