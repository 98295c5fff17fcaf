"""Gives the SDK an API key, which it needs as soon as the app is imported."""

import os

os.environ["OPENAI_API_KEY"] = "test"
