"""Tests of the guides with the real SDKs of OpenAI and Anthropic, against local HTTP servers."""
