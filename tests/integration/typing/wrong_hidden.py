"""Internal and deprecated members, which type checkers must not see. This file is never run."""

from __future__ import annotations

import tq


def use(app: tq.App, client: tq.Client, async_client: tq.AsyncClient) -> None:
    print(tq.current().word)  # error: attr-defined, reportAttributeAccessIssue
    print(tq.current().teller)  # error: attr-defined, reportAttributeAccessIssue
    print(tq.current().cancel)  # error: attr-defined, reportAttributeAccessIssue
    print(tq.current().step_log)  # error: attr-defined, reportAttributeAccessIssue
    print(tq.current().id_bytes)  # error: attr-defined, reportAttributeAccessIssue
    print(app.teller)  # error: attr-defined, reportAttributeAccessIssue
    print(app.begin_anew)  # error: attr-defined, reportAttributeAccessIssue
    print(client.tell)  # error: attr-defined, reportAttributeAccessIssue
    print(async_client.hear)  # error: attr-defined, reportAttributeAccessIssue
