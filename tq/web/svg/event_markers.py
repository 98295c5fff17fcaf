"""Numbered chart markers for events such as a leader change, and the placement of their captions."""

from collections.abc import Sequence
from typing import Final, Literal

import attrs

from tq.client.models import Mark

MARKERS_MAX: Final = 9
"""Only the latest markers are shown, so that each number has one digit."""
EVENTS_DESCRIBED_MAX: Final = 3
CAPTION_CHARS_MAX: Final = 48
# The following distances are percentages of the chart's width.
DISTANCE_MIN: Final = 3.0
"""Events that are closer than this share a marker, because their numbers would overlap on a phone."""
CHAR_WIDTH: Final = 0.7
"""A generous width for one character on the narrowest screen that shows captions."""
CAPTION_MARGIN: Final = 2.5


@attrs.frozen
class EventMarker:
    """One event, or several that are close together.

    Attributes:
        x: The position as a percentage of the chart's width.
        at: The Unix timestamp of the first event.
        description: The text for the list below the chart.
        caption: The text next to the marker, or an empty string if there is no room for it.
    """

    x: float
    at: float
    description: str
    caption: str
    caption_side: Literal["left", "right"]


def build_markers(marks: Sequence[Mark], since: float, duration_s: float) -> list[EventMarker]:
    """Return the markers for a chart that starts at the Unix timestamp ``since``. ``marks`` must be in time order.

    Events that are close together share one marker. A marker gets a caption if that fits to its left or right.
    Positions and widths are percentages of the chart's width.
    """
    groups: list[tuple[float, list[Mark]]] = []
    for mark in marks:
        x = 100 * (mark.at - since) / duration_s
        if not 0 <= x <= 100:
            continue
        if groups and x - groups[-1][0] < DISTANCE_MIN:
            groups[-1][1].append(mark)
        else:
            groups.append((x, [mark]))
    groups = groups[-MARKERS_MAX:]
    markers = []
    occupied_until = 0.0  # The right edge of the previous marker or of its caption.
    for index, (x, events) in enumerate(groups):
        next_x = groups[index + 1][0] if index + 1 < len(groups) else 100.0
        caption = _describe_events(events, limit=1)
        width = len(caption) * CHAR_WIDTH + CAPTION_MARGIN
        fits_left, fits_right = x - width >= occupied_until, x + width <= next_x
        if len(caption) > CAPTION_CHARS_MAX or not (fits_left or fits_right):
            caption = ""
        occupied_until = x + width if caption and not fits_left else x
        description = _describe_events(events, EVENTS_DESCRIBED_MAX)
        markers.append(EventMarker(x, events[0].at, description, caption, "left" if fits_left else "right"))
    return markers


def _describe_events(events: Sequence[Mark], limit: int) -> str:
    text = ", ".join(map(describe_mark, events[:limit]))
    return text if len(events) <= limit else f"{text} and {len(events) - limit} more"


def describe_mark(mark: Mark) -> str:
    """Describe an event in a few words."""
    facts = mark.facts
    by = f" by {facts['by']}" if facts.get("by") else ""
    match mark.kind:
        case "leader":
            return f"{facts.get('node') or facts.get('leader') or 'another node'} became the leader"
        case "queue_paused":
            return f"queue {facts.get('queue')} paused{by}"
        case "queue_resumed":
            return f"queue {facts.get('queue')} resumed{by}"
        case "queue_set":
            return f"settings of queue {facts.get('queue')} changed{by}"
        # Workers with a new version have connected. Show the app's version if they report one, and otherwise tq's.
        case "workers":
            return f"workers started running {facts['app_version'] or 'tq ' + str(facts['version'])}"
    return mark.kind.replace("_", " ")
