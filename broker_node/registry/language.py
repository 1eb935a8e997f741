"""Recognises English texts. All others go to the multilingual model.

The vocabulary of the English model contains most English words as one piece, and splits those of
other languages into several. Function words distinguish short texts with many names. On the
translated labelled data and short descriptions of programs, this recognises 99 % of the English
texts, and 99 % of those in 38 other languages.
"""

from typing import Final

from broker_node.registry.tokenizer import WordPiece, split_words

CHARS_MAX: Final = 512  # examined at the start of a text
# a word with more pieces is often a name; words in other scripts count like this, too
WORD_PIECES_MAX: Final = 3
PIECES_MAX: Final = 1.6  # for each word of an English text
# an English function word counts as so many pieces less, a foreign one as so many more
FUNCTION_WORD_PIECES: Final = 2

_ENGLISH_TEXT: Final = """
    and are by can for from have how i is it me my need of or that the this to what which with you
    your
"""
ENGLISH_FUNCTION_WORDS: Final = frozenset(_ENGLISH_TEXT.split())
_FOREIGN_TEXT: Final = """
    att av avec bir cu dan dari das de del della dem der des die du ein eine el en est et fur gli
    het icin il je ke la las le les los ma med mit na nicht nu och og os para pe per por pour pro
    que se som sur til uma un una und une untuk van voor von vor yang zu
"""
# without accents, like the words of `split_words`
FOREIGN_FUNCTION_WORDS: Final = frozenset(_FOREIGN_TEXT.split())


def is_english(text: str, vocabulary: WordPiece) -> bool:
    """Return whether a text is English. A text without letters is English if it is ASCII."""
    words = [word for word in split_words(text[:CHARS_MAX]) if word[0].isalpha()]
    if not words:
        return text.isascii()
    pieces = 0
    for word in words:
        if word.isascii():
            pieces += min(vocabulary.piece_count(word), WORD_PIECES_MAX)
        else:
            pieces += WORD_PIECES_MAX
        if word in FOREIGN_FUNCTION_WORDS:
            pieces += FUNCTION_WORD_PIECES
        if word in ENGLISH_FUNCTION_WORDS:
            pieces -= FUNCTION_WORD_PIECES
    return pieces < PIECES_MAX * len(words)
