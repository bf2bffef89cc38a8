"""Series of samples: whether each is flat in its second half, and their plots."""

import statistics

GROWTH_MAX = 1.05
GROWING = "GROWING"
LINES_MAX = 10


class Panel:
    """A kind of series. Growth by up to ``slack`` is noise, and the series in ``bounds`` may grow up to those."""

    def __init__(self, title, slack, bounds=()):
        self.title, self.slack, self.bounds = title, slack, dict(bounds)

    def judge(self, name, values):
        if not is_growing(values, self.slack):
            return "flat"
        return f"below its bound of {self.bounds[name]:,}" if max(values) <= self.bounds.get(name, 0) else GROWING


def last_quarters(values):
    return values[len(values) // 2 : 3 * len(values) // 4], values[3 * len(values) // 4 :]


def is_growing(values, slack):
    """Return whether both the minimum and the median rise from the third quarter to the last one.

    A leak raises both. A backlog on a busy machine leaves the minimum alone, and one low sample the median.
    """
    third, last = last_quarters(values)
    return all(level(last) > level(third) * GROWTH_MAX + slack for level in (min, statistics.median))


class Samples:
    """For each panel, the values of each series. A series that a sample lacks is 0 there."""

    def __init__(self):
        self.minutes, self.panels = [], {}

    def add(self, minute, sample):
        for panel, values in sample.items():
            series = self.panels.setdefault(panel, {})
            for name in series.keys() | values.keys():
                series.setdefault(name, [0] * len(self.minutes)).append(values.get(name, 0))
        self.minutes.append(minute)

    def find_growing(self):
        return [
            f"{panel.title}: {name} grows: {' '.join(f'{value:.0f}' for value in values)}"
            for panel, series in self.panels.items()
            for name, values in sorted(series.items())
            if panel.judge(name, values) == GROWING
        ]

    def format_table(self):
        lines = ["| median | of | third quarter | last quarter | verdict |", "|---|---|---:|---:|---|"]
        for panel, series in self.panels.items():
            for name, values in sorted(series.items()):
                third, last = map(statistics.median, last_quarters(values))
                verdict = panel.judge(name, values)
                lines.append(f"| {panel.title} | `{name}` | {third:,.0f} | {last:,.0f} | {verdict} |")
        return "\n".join(lines) + "\n"

    def plot(self, pyplot, file):
        """Plot the series that grow, and then the largest ones."""
        pyplot.rcParams.update({"svg.fonttype": "none", "font.size": 8})
        figure, column = pyplot.subplots(len(self.panels), figsize=(9, 2 * len(self.panels)), layout="tight")
        for axes, (panel, series) in zip(column, self.panels.items(), strict=True):
            ranks = {name: (is_growing(values, panel.slack), max(values)) for name, values in series.items()}
            for name in sorted(ranks, key=ranks.get, reverse=True)[:LINES_MAX]:
                axes.plot(self.minutes, series[name], label=name.lstrip("_"), linewidth=1)
            axes.axvspan(0, self.minutes[len(self.minutes) // 2], color="0.95")
            axes.set(title=panel.title, xlim=0, ylim=0)
            axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False, fontsize=7)
        column[-1].set_xlabel("minutes")
        figure.savefig(file, metadata={"Date": None})
