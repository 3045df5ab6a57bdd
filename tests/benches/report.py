"""Markdown tables and SVG plots for BENCHMARKS.md."""
from html import escape
from pathlib import Path

BLUE, ORANGE, GRAY = '#0072b2', '#d55e00', '#999'


def table(header, rows):
    lines = [header, ['---'] + ['---:'] * (len(header) - 1), *rows]
    print('', *(f'| {" | ".join(line)} |' for line in lines), sep='\n', flush=True)


def target(name, value, at_least=None, at_most=None):
    """Prints a result next to its target, and returns whether the target is met."""
    is_met, limit = (value >= at_least, f'least {at_least}') if at_most is None else (value <= at_most, f'most {at_most}')
    print(f'{name}: {value:.3f} (target: at {limit}){"" if is_met else "  !!!! TARGET MISSED"}', flush=True)
    return is_met


def text(x, y, anchor, words):
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(words)}</text>'


def svg(width, height, parts):
    return '\n'.join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="12">',
        f'<rect width="{width}" height="{height}" fill="white"/>', *parts, '</svg>\n'])


def bar_charts(path, panels):
    """Writes {title: {label: value}} as bar charts in two columns, each with its own scale from zero."""
    width, height, parts = 400, 44 + 22 * max(map(len, panels.values())), []
    for index, (title, bars) in enumerate(panels.items()):
        left, top = width * (index % 2), height * (index // 2)
        parts.append(f'<g font-weight="bold">{text(left + width // 2, top + 22, "middle", title)}</g>')
        for row, (label, value) in enumerate(bars.items()):
            x, y, length = left + 160, top + 34 + 22 * row, max(1, round(180 * value / max(bars.values())))
            color = BLUE if label.startswith('Maelstrom') else GRAY
            parts += [text(x - 6, y + 12, 'end', label), f'<rect x="{x}" y="{y}" width="{length}" height="16" fill="{color}"/>',
                      text(x + length + 6, y + 12, 'start', f'{value:,.{int(value < 100)}f}')]
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(svg(2 * width, height * ((len(panels) + 1) // 2), parts))
