"""Finds words that mix scripts, such as "paypal" written with one Cyrillic letter.

The test is that of Unicode Technical Standard 39, section 5.1: a word is mixed if no script contains all its
characters. The standard is about identifiers, so this module adds the rule for what a word is in running text.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import groupby
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from regex import Pattern

# The scripts in modern use (UAX 31, tables 5 and 7), and three more that have lookalikes of Latin letters. `regex` can
# test a character for a script, but cannot list the scripts.
_SCRIPTS = """
    Latin Cyrillic Greek Han Hiragana Katakana Hangul Bopomofo Arabic Armenian Bengali Devanagari Ethiopic Georgian
    Gujarati Gurmukhi Hebrew Kannada Khmer Lao Malayalam Myanmar Oriya Sinhala Tamil Telugu Thaana Thai Tibetan
    Adlam Balinese Bamum Batak Canadian_Aboriginal Chakma Cham Cherokee Hanifi_Rohingya Javanese Kayah_Li Lepcha Limbu
    Lisu Mandaic Meetei_Mayek Miao New_Tai_Lue Newa Nko Nyiakeng_Puachue_Hmong Ol_Chiki Osage Saurashtra Sundanese
    Syloti_Nagri Syriac Tai_Le Tai_Tham Tai_Viet Tifinagh Vai Wancho Yi Coptic Deseret Mongolian
"""
_OTHER = "another script"

_WRITING_SYSTEMS = {
    "Japanese": {"Han", "Hiragana", "Katakana"},
    "Korean": {"Han", "Hangul"},
    "Han with Bopomofo": {"Han", "Bopomofo"},
}

# Chinese, Japanese, Korean and Thai put no space around a foreign word, so their text is a word of its own. Thai and
# its neighbours (line break class SA) have lookalikes of Latin letters, so one or two of their letters are not.
# Such a word starts with a letter, because a combining mark is too easily overlooked to separate two words.
_CJK = r"[[\p{L}\p{M}]&&[\p{scx=Han}\p{scx=Hiragana}\p{scx=Katakana}\p{scx=Hangul}\p{scx=Bopomofo}]]"
_UNSPACED = rf"(?=\p{{L}})(?:{_CJK}+|\p{{Line_Break=SA}}{{3,}})"
_JSON_ESCAPE = r"\\u[0-9a-f]{4}|\\[bfnrt\\]"
_WORD = rf"{_JSON_ESCAPE}|(?P<word>{_UNSPACED}|(?:(?!{_UNSPACED})[\p{{L}}\p{{M}}\p{{N}}])+)"


@dataclass(frozen=True, slots=True)
class MixedWord:
    """A word that mixes scripts. `start` is its index in the text."""

    start: int
    text: str

    def __str__(self) -> str:
        """Return the word with brackets around the letters that are not in its main script, and name the scripts."""
        counts = Counter(name for char in self.text for name in _scripts_of(char))
        main = max(counts, key=counts.__getitem__)
        shown = ""
        others: list[str] = []
        for fits, chars in groupby(self.text, lambda char: not _scripts_of(char) or main in _scripts_of(char)):
            part = "".join(chars)
            if fits:
                shown += part
            else:
                shown += f"[{part}]"
                others += [_scripts_of(char)[0] for char in part]
        return f"{shown} ({' and '.join(dict.fromkeys(others))} among {main} letters)"


def mixed_words(text: str) -> Iterator[MixedWord]:
    """Yield the words of `text` that mix scripts. The letters of a JSON escape belong to no word."""
    if text.isascii():
        return
    for found in _compiled(_WORD).finditer(text):
        word = found["word"]
        if word and not word.isascii() and _is_mixed(word):
            yield MixedWord(found.start(), word)


def _is_mixed(word: str) -> bool:
    scripts = [set(names) for names in map(_scripts_of, set(word)) if names]
    return bool(scripts) and not set[str].intersection(*scripts)


@lru_cache(maxsize=16_384)
def _scripts_of(char: str) -> tuple[str, ...]:
    """Return a character's augmented script set. It is empty if all scripts use the character, such as a digit."""
    if _compiled(r"[\p{scx=Common}\p{scx=Inherited}]").match(char):
        return ()
    names = [name for name in _SCRIPTS.split() if _compiled(rf"\p{{scx={name}}}").match(char)]
    systems = [system for system, members in _WRITING_SYSTEMS.items() if members.intersection(names)]
    return (*names, *systems) or (_OTHER,)


@cache
def _compiled(pattern: str) -> Pattern[str]:
    import regex  # lazy: most approvals are ASCII

    return regex.compile(pattern, regex.VERSION1)
