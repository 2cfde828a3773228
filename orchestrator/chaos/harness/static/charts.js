// Draws each element of the class "chart" from its data-chart attribute; see the macro in macros.html.j2.
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const format = (value, unit) => (value == null ? "" : `${+value.toPrecision(4)} ${unit}`.replace(" /", "/"));

function axis(unit, options) {
  const line = { stroke: color("line"), width: 1 };
  const values = (_, ticks) => ticks.map((tick) => format(tick, unit));
  return { stroke: color("soft"), grid: line, ticks: line, values, ...options };
}

function shadeBands(plot, bands) {
  plot.ctx.fillStyle = `${color("red")}14`;
  for (const band of bands) {
    const [left, right] = band.map((x) => plot.valToPos(Math.min(x, plot.scales.x.max), "x", true));
    plot.ctx.fillRect(left, plot.bbox.top, Math.max(2, right - left), plot.bbox.height);
  }
}

for (const element of document.querySelectorAll(".chart")) {
  const { x, xUnit, series, unit, style, isLog, bands, colors } = JSON.parse(element.dataset.chart);
  const size = () => ({ width: element.clientWidth, height: 220 });
  const lines = series.map(([label], index) => {
    const stroke = color(colors[index % colors.length]);
    return {
      label,
      stroke,
      width: 2,
      value: (_, value) => format(value, unit),
      points: { show: style === "points", size: 5, fill: stroke },
      ...(style === "area" && { fill: `${stroke}29` }),
      ...(style === "points" && { paths: () => null }),
    };
  });
  const options = {
    ...size(),
    // The plot area has the same margins as the tracks of report.css, so that both share the time axis.
    padding: [8, 24, 0, 0],
    axes: [axis(xUnit, { size: 30 }), axis(unit, { size: 150 })],
    scales: { x: { time: false }, y: isLog ? { distr: 3 } : { range: (_, __, max) => [0, 1.05 * max || 1] } },
    series: [{ label: "at", value: (_, value) => format(value, xUnit) }, ...lines],
    hooks: { drawClear: [(plot) => shadeBands(plot, bands)] },
  };
  const plot = new uPlot(options, [x, ...series.map(([, values]) => values)], element);
  addEventListener("resize", () => plot.setSize(size()));
}
