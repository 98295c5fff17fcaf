"""The tasks from docs/examples/multi_tenant, with an OCR service that the test controls."""

import os
from urllib.request import urlopen

from documents import ocr
from documents.tasks import app

__all__ = ["app"]
read = ocr.read


def read_when_released(content: str) -> str:
    urlopen(os.environ["OCR_URL"], content.encode()).close()
    return read(content)


ocr.read = read_when_released
