"""The ``python -m tools.reference`` command. It updates the manual and prints the pages that changed."""

from tools import manual
from tools.reference.pages import stale

manual.REFERENCE.mkdir(exist_ok=True)
for page, text in stale().items():
    if text is None:
        page.unlink()
    else:
        page.write_text(text, encoding="utf-8")
    print(manual.name_of(page))
