// Draws each element of the class "chart" from its data-chart attribute; see the macro in macros.html.j2.
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const format = (value, unit) => (value == null ? "" : `${+value.toPrecision(4)} ${unit}`.replace(" /", "/"));

function axis(unit, options) {
  const line = { stroke: () => color("line"), width: 1 };
  const values = (_, ticks) => ticks.map((tick) => format(tick, unit));
  return { stroke: () => color("soft"), grid: line, ticks: line, values, ...options };
}

function shadeBands(plot, bands) {
  const { ctx, bbox, scales } = plot;
  const labelled = [];
  ctx.save();
  ctx.font = `600 ${11 * devicePixelRatio}px system-ui, sans-serif`;
  ctx.textAlign = "left";
  ctx.textBaseline = "bottom";
  const clamp = (x) => Math.max(scales.x.min, Math.min(x, scales.x.max));
  const length = ([from, to]) => clamp(to) - clamp(from);
  // Where two labels would overlap, the longer band keeps its own.
  for (const [from, to, label] of bands.toSorted((a, b) => length(b) - length(a))) {
    const [left, right] = [from, to].map((x) => plot.valToPos(clamp(x), "x", true));
    ctx.fillStyle = color("red") + (label ? "30" : "14");
    ctx.fillRect(left, bbox.top, Math.max(2, right - left), bbox.height);
    const width = ctx.measureText(label).width;
    const start = Math.min(left, bbox.left + bbox.width - width);
    if (label && labelled.every(([first, last]) => start > last + 6 || start + width < first - 6)) {
      ctx.fillStyle = color("red");
      ctx.fillText(label, start, bbox.top - 2);
      labelled.push([start, start + width]);
    }
  }
  ctx.restore();
}

for (const element of document.querySelectorAll(".chart")) {
  let chart = JSON.parse(element.dataset.chart);
  const { xUnit, series, unit, style, isLog, colors, isLive } = chart;
  const data = () => [chart.x, ...chart.series.map(([, values]) => values)];
  const size = () => ({ width: element.clientWidth, height: isLive ? 170 : 220 });
  const lines = series.map(([label], index) => {
    const stroke = () => color(colors[index % colors.length]);
    return {
      label,
      stroke,
      width: 2,
      value: (_, value) => format(value, unit),
      points: { show: style === "points", size: 5, fill: stroke },
      ...(style === "area" && { fill: () => `${stroke()}29` }),
      ...(style === "points" && { paths: () => null }),
    };
  });
  const options = {
    ...size(),
    // In a report, the plot area has the same margins as the tracks of report.css, so that both share the time axis.
    padding: isLive ? [18, 12, 0, 0] : [8, 24, 0, 0],
    axes: [axis(xUnit, { size: 30 }), axis(unit, { size: isLive ? (isLog ? 76 : 60) : 150 })],
    scales: { x: { time: false }, y: isLog ? { distr: 3 } : { range: (_, __, max) => [0, 1.05 * max || 1] } },
    series: [{ label: "at", value: (_, value) => format(value, xUnit) }, ...lines],
    hooks: { drawClear: [(plot) => shadeBands(plot, chart.bands)] },
  };
  if (isLive && isLog) {
    // Whole decades, so that the axis seldom moves, and is there before the first value.
    options.scales.y.range = (_, min, max) => [min && min < 1 ? 0.1 : 1, 10 ** Math.ceil(Math.log10(Math.max(max, 100)))];
    options.axes[1].splits = (_, __, min, max) => [0.1, 1, 10, 100, 1000, 10000].filter((y) => y >= min && y <= max);
    options.axes[1].filter = (_, ticks) => ticks;
  }
  const plot = new uPlot(options, data(), element);
  new ResizeObserver(() => plot.setSize(size())).observe(element);
  new MutationObserver(() => {
    chart = JSON.parse(element.dataset.chart);
    plot.setData(data());
  }).observe(element, { attributeFilter: ["data-chart"] });
}
