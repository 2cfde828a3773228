"""The report's HTML page, for people; part of the bundle."""

from html import escape

from orchestrator.chaos.run.campaign import Result
from orchestrator.chaos.run.charts import draw_recoveries, draw_timeline
from orchestrator.chaos.run.figures import Figures, percentile
from orchestrator.output.pages import draw_bars, write_legend, write_page, write_table


def make_page(result: Result, replay: str) -> str:
    """Return the page of a campaign; ``replay`` is the command that repeats it."""
    figures, seed = result.figures, result.schedule.seed
    found = sum(not check.is_passed for check in result.checks)
    verdict = f"Failed: {found} of {len(result.checks)} checks" if found else "Passed"
    outcomes = [("committed", figures.committed), ("declined", figures.declined)]
    checks = [
        (name, claim, f"{examined:,}", "\n".join(("FAILED", *findings) if findings else ("none",)))
        for name, claim, examined, findings in result.checks
    ]
    broken = {
        "killed or restarted": "red",
        "frozen, or disk full": "violet",
        "a link: A->B is what A sends to B": "amber",
    }
    body = [
        f'<h1 class="{"red" if found else "green"}">{verdict}</h1>',
        f'<p class="soft">{escape(_describe_faults(result))}</p>',
        _write_cards(figures),
        "<h2>What happened</h2>",
        draw_timeline(figures, result.deeds),
        write_legend(broken, broken.values()),
        "<h2>Outcomes that clients were told</h2>",
        draw_bars({"payments": outcomes}, "payments"),
        write_legend(f"{count:,} {name}" for name, count in outcomes),
        f"<p>{escape(_describe_outcomes(figures))}</p>",
        "<h2>Time from a kill until a new payment through that node was committed</h2>",
        draw_recoveries(figures.recoveries),
        f'<p class="soft">{_describe_recoveries(figures.recovery_s)}</p>',
        "<h2>Checks on the database files of the stopped nodes</h2>",
        write_table([("check", "claim", "examined", "findings"), *checks]),
        "<h2>Reproduce it</h2>",
        "<p>The same seed injects the same faults at the same times; the order of messages still varies.</p>",
        f"<pre>{escape(replay)}</pre>",
    ]
    return write_page(f"{verdict} - campaign, seed {seed}", body)


def _describe_faults(result: Result) -> str:
    figures, schedule = result.figures, result.schedule
    undone = f"; {figures.undone} could not be injected" if figures.undone else ""
    return (
        f"Seed {schedule.seed}, {figures.lasted_s:.0f} s, banks {', '.join(schedule.banks)}. "
        f"{len(result.deeds) - figures.undone} faults: "
        f"{', '.join(f'{count} {kind}' for kind, count in figures.deeds.items())}{undone}."
    )


def _write_cards(figures: Figures) -> str:
    recovery = figures.recovery_s
    cards = {
        "payments acknowledged": f"{figures.acknowledged:,}",
        "committed, faults included": f"{figures.committed / max(figures.lasted_s, 1):,.0f}/s",
        "unknown for a while, then settled": f"{figures.settled:,}",
        "latency p50 / p99, ms": f"{figures.p50_ms:.0f} / {figures.p99_ms:,.0f}",
        "recovery after a kill, p50": f"{percentile(recovery, 0.5):.2f} s" if recovery else "-",
    }
    shown = "".join(f"<div><strong>{number}</strong>{name}</div>" for name, number in cards.items())
    return f'<div class="cards">{shown}</div>'


def _describe_outcomes(figures: Figures) -> str:
    reasons = ", ".join(f"{count:,} {name.replace('_', ' ')}" for name, count in figures.declines.items())
    return (
        f"{f'Declined: {reasons}. ' if reasons else ''}"
        f"{figures.unknown:,} attempts got no answer; their payments were sent again under the same id. "
        f"{figures.replayed:,} answers repeated a recorded outcome."
    )


def _describe_recoveries(recovery_s: list[float]) -> str:
    if not recovery_s:
        return "No node was killed while no other fault was active."
    return (
        f"{len(recovery_s)} with no other fault active: p50 {percentile(recovery_s, 0.5):.2f} s, "
        f"p99 {percentile(recovery_s, 0.99):.2f} s. Faint dots: another fault was active."
    )
