"""Draws a terminal's output as an SVG that only CSS animates, because an <img> runs no scripts.

All lines are on one long sheet, which scrolls behind the window. Each character is drawn once, and is visible from the frame in which it appears to
the frame in which it is erased. Without animation, the last screen shows. Of a character's attributes, only its color and boldness are drawn.
"""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator
from html import escape
from typing import NamedTuple

import pyte
from terminal import COLUMNS, ROWS, Output, Screen

FRAMES_PER_SECOND = 25
CELL_WIDTH, CELL_HEIGHT, BASELINE, MARGIN = 9, 19, 14, 12
FONT = 'font-family="DejaVu Sans Mono,Menlo,Consolas,monospace" font-size="14.95"'
BACKGROUND, FOREGROUND, BORDER = "#1b1e24", "#d7dae0", "#5c6370"
# pyte calls yellow brown.
COLORS = {
    "black": "#7f848e",
    "red": "#e06c75",
    "green": "#98c379",
    "brown": "#e5c07b",
    "blue": "#61afef",
    "magenta": "#c678dd",
    "cyan": "#56b6c2",
}


class Cell(NamedTuple):
    line: int
    column: int
    character: str
    color: str
    bold: bool


class Frame(NamedTuple):
    number: int
    scrolled: int
    # In pixels on the sheet.
    cursor: tuple[int, int]
    cells: set[Cell]


def frames(output: Output) -> Iterator[Frame]:
    """Yields the screen for each frame in which there is output."""
    screen = Screen()
    stream = pyte.ByteStream(screen)
    for number, pieces in itertools.groupby(output, lambda piece: int(piece[0] * FRAMES_PER_SECOND)):
        stream.feed(b"".join(data for _, data in pieces))
        cells = {
            Cell(screen.scrolled + row, column, cell.data, cell.fg, cell.bold)
            for row in range(ROWS)
            for column, cell in screen.buffer[row].items()
            if cell.data.strip()
        }
        yield Frame(number, screen.scrolled, (screen.cursor.x * CELL_WIDTH, screen.cursor_line() * CELL_HEIGHT), cells)


def lifetimes(film: list[Frame]) -> dict[tuple[int, int | None], list[Cell]]:
    """Groups the cells by the frame in which they appear, and the one in which they are erased, if any."""
    groups = defaultdict(list)
    appeared: dict[Cell, int] = {}
    for frame in film:
        for cell in sorted(appeared.keys() - frame.cells):
            # A line that has scrolled out of the window can stay on the sheet.
            if cell.line >= frame.scrolled:
                groups[appeared.pop(cell), frame.number].append(cell)
        for cell in sorted(frame.cells):
            appeared.setdefault(cell, frame.number)
    for cell, number in appeared.items():
        groups[number, None].append(cell)
    return groups


def texts(cells: list[Cell]) -> Iterator[str]:
    """Yields a <text> for each run of one style. Its length is given, so that the columns line up in any font."""
    for (line, color, bold), run in itertools.groupby(sorted(cells), lambda cell: (cell.line, cell.color, cell.bold)):
        characters = {cell.column: cell.character for cell in run}
        columns = range(min(characters), max(characters) + 1)
        attributes = f'x="{columns.start * CELL_WIDTH}" y="{line * CELL_HEIGHT + BASELINE}"'
        if len(columns) > 1:
            attributes += f' textLength="{len(columns) * CELL_WIDTH}"'
        if fill := f"#{color}" if re.fullmatch("[0-9a-f]{6}", color) else COLORS.get(color.removeprefix("bright")):
            attributes += f' fill="{fill}"'
        if bold:
            attributes += ' font-weight="bold"'
        yield f"<text {attributes}>{escape(''.join(characters.get(column, ' ') for column in columns), quote=False)}</text>"


def animation(name: str, steps: dict[int, str], seconds: float) -> str:
    """Returns the CSS that gives the element `name` each declaration from its frame on."""
    changes = (next(same) for _, same in itertools.groupby(steps.items(), lambda step: step[1]))
    *earlier, last = (f"{round(100 * number / FRAMES_PER_SECOND / seconds, 2):g}%{{{value}}}" for number, value in changes)
    return f"#{name}{{animation-name:{name}}}@keyframes {name}{{{''.join(earlier)}{last.replace('{', ',to{')}}}"


def render(output: Output, seconds: float, title: str) -> str:
    film = list(frames(output))
    scrolling = {frame.number: f"transform:translateY({-frame.scrolled * CELL_HEIGHT}px)" for frame in film}
    cursor = {frame.number: "transform:translate({}px,{}px)".format(*frame.cursor) for frame in film}
    styles = [animation("sheet", scrolling, seconds), animation("cursor", cursor, seconds)]
    groups = []
    for index, ((appears, erased), cells) in enumerate(lifetimes(film).items()):
        steps = {0: "opacity:0", appears: "opacity:1"}
        if erased is not None:
            steps[erased] = "opacity:0"
        styles.append(animation(f"t{index}", steps, seconds))
        hidden = "" if erased is None else ' opacity="0"'
        groups.append(f'<g id="t{index}"{hidden}>{"".join(texts(cells))}</g>')

    width, height = COLUMNS * CELL_WIDTH, ROWS * CELL_HEIGHT
    outer_width, outer_height = width + 2 * MARGIN, height + 2 * MARGIN
    last = film[-1]
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{outer_width}" height="{outer_height}" viewBox="0 0 {outer_width} {outer_height}"'
        f' role="img" xml:space="preserve" {FONT}>',
        f"<title>{escape(title)}</title>",
        "<style>",
        "text{white-space:pre}",
        f"[id]{{animation:{seconds:.2f}s step-end infinite}}",
        "@media (prefers-reduced-motion:reduce){[id]{animation:none!important}}",
        *styles,
        "</style>",
        f'<rect x=".5" y=".5" width="{outer_width - 1}" height="{outer_height - 1}" rx="8" fill="{BACKGROUND}" stroke="{BORDER}"/>',
        f'<svg x="{MARGIN}" y="{MARGIN}" width="{width}" height="{height}">',
        f'<g id="sheet" fill="{FOREGROUND}" transform="translate(0 {-last.scrolled * CELL_HEIGHT})">',
        *groups,
        f'<rect id="cursor" width="{CELL_WIDTH}" height="{CELL_HEIGHT}" opacity=".6" transform="translate{last.cursor}"/>',
        "</g></svg></svg>",
    ]
    return "\n".join(lines) + "\n"
