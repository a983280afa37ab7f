"""A word that mixes scripts is found, and ordinary text in any language is not."""

import pytest

from agentbook.base.mixed_scripts import mixed_words


@pytest.mark.parametrize(
    ("text", "described"),
    [
        ("billing@pаypal.com", "p[а]ypal (Cyrillic among Latin letters)"),
        ("раураl", "раура[l] (Latin among Cyrillic letters)"),
        ("gοօgle", "g[οօ]gle (Greek and Armenian among Latin letters)"),
        ("DЕ89370400", "D[Е]89370400 (Cyrillic among Latin letters)"),
        ("pay24а", "pay24[а] (Cyrillic among Latin letters)"),
        ("Ꭺpple", "[Ꭺ]pple (Cherokee among Latin letters)"),
        ("g〇〇gle", "g[〇〇]gle (Han among Latin letters)"),
        ("Micr๐soft", "Micr[๐]soft (Thai among Latin letters)"),
        ("yoนtube", "yo[น]tube (Thai among Latin letters)"),
        ("b𐌰nk", "b[𐌰]nk (another script among Latin letters)"),
        ("请付款给pаypal公司", "p[а]ypal (Cyrillic among Latin letters)"),
        ("ひらがな한", "ひらがな[한] (Hangul among Hiragana letters)"),
        ("pay\u302aра", "pay[\u302aра] (Han and Cyrillic among Latin letters)"),
        (r"to\npаy", "p[а]y (Cyrillic among Latin letters)"),
        (r"C:\\nаme", "n[а]me (Cyrillic among Latin letters)"),
    ],
)
def test_a_mixed_word_is_found_and_described(text, described):
    (word,) = mixed_words(text)
    assert str(word) == described
    assert text[word.start :].startswith(word.text)


@pytest.mark.parametrize(
    "text",
    [
        "Größe, cafe\u0301, Tiếng Việt, İstanbul, 5 µm², №5, 1ª 🚀",
        "Привет, John! IT-отдел, файл_v2.pdf, за\u0301мок, мʼяч, 5кг",
        "Καλημέρα PayPal",
        "東京タワーへ行く人々、iPhoneを2台、Tシャツ、二〇二五年",
        "我用Python和C写代码 ㄅㄆ注音",
        "大韓民國의 iPhone을",
        "ฉันใช้Pythonทุกวัน",
        "مَرْحَبًا ١٢٣ שָׁלוֹם ܫܠܵܡܵܐ नमस्ते। ভাষা",
        r"Привет\nмир\tда می\u200cخواهم",
    ],
)
def test_ordinary_text_has_no_mixed_word(text):
    assert list(mixed_words(text)) == []
