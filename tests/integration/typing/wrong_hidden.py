"""Internal and deprecated members, which type checkers must not see. This file is never run."""

import tq


def use() -> None:
    print(tq.current().cancel)  # error: attr-defined, reportAttributeAccessIssue
    print(tq.current().step_log)  # error: attr-defined, reportAttributeAccessIssue
    print(tq.current().id_bytes)  # error: attr-defined, reportAttributeAccessIssue
