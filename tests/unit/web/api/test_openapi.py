"""The OpenAPI document is valid, which client generators check before they write anything."""

import json
from typing import Any

import pytest
from openapi_schema_validator import OAS31Validator
from openapi_spec_validator import validate

from tq.web.api.openapi import JSON_TYPE, build_document


@pytest.fixture(scope="module")
def document() -> Any:
    return json.loads(json.dumps(build_document()))


def test_document_is_valid(document: Any) -> None:
    validate(document)


@pytest.mark.parametrize(("body", "is_valid"), [({}, False), ({"dry_run": True}, False), ({"queue": "mail"}, True)])
def test_bulk_operation_requires_a_filter(document: Any, body: dict[str, Any], is_valid: bool) -> None:
    schema = document["paths"]["/tasks/cancel"]["post"]["requestBody"]["content"][JSON_TYPE]["schema"]
    assert OAS31Validator(schema).is_valid(body) == is_valid
