// Draws the status page from page.json. Everything from the cluster goes into text nodes, never into markup.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
const CHART_MS = 180_000;
const LOSSY_PPM = 10_000;
// The width of a cell of the link matrix that has room for all its text, and the padding of a section.
const LINK_CELL_PX = 78;
const SECTION_PADDING_PX = 36;
const MODES = ["leader", "health", "size", "load"];
// Without red and amber, which mean trouble.
const PALETTE = ["#3b76d1", "#1f9d8f", "#8b5cc7", "#6a9a2d", "#c45fa3", "#7d6a58", "#2c3a6b", "#74808f", "#23704c", "#2fb0d9"];
// For each state of a link: its text, the mark that replaces the text in a dense matrix, and its meaning.
const LINK_WORDS = {
  "one-way": ["one-way cut", "✕", "Nothing arrives in this direction, but the other one works"],
  silent: ["nothing arrives", "✕", "The receiver gets no packets"],
  arriving: ["arrives, no reply", "!", "Packets arrive, but round trips fail"],
  unknown: ["no report", "?", "The receiver does not answer, so it cannot tell what arrives"],
};

let cluster = null;
let receivedAt = 0;
let failure = null;
let mode = MODES[0];
let selected = null;
let samples = [];

const byId = (id) => document.getElementById(id);

// Keys that start with -- set CSS variables.
function fill(element, attributes, children) {
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("--")) element.style.setProperty(key, value);
    else element.setAttribute(key, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const muted = (text) => html("p", { class: "muted" }, text);
const swatch = (color) => html("span", { class: "swatch", "--color": color });
const bar = (share, tone = "") => html("span", { class: `bar ${tone}`, "--share": `${Math.min(100, 100 * share)}%` });

// Replaces only the children that changed, so that selected text and tooltips survive a refresh.
function show(id, ...children) {
  const [parent, next] = [byId(id), [...html("div", {}, children).childNodes]];
  next.forEach((child, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.childNodes.length > next.length) parent.lastChild.remove();
}

// Commands and settings stand between backticks.
const prose = (text) => text.split(/`([a-z][^`]*)`/).map((part, at) => (at % 2 ? html("code", {}, part) : part));

function scaled(value, base, units) {
  let at = 0;
  for (; value >= 999.5 && at < units.length - 1; at++) value /= base;
  return `${Number(value.toPrecision(3))}${units[at]}`;
}

const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
const perSecond = (value) => scaled(value, 1000, ["/s", "k/s", "M/s"]);
const entries = (value) => `${scaled(value, 1000, ["", "k", "M"])} log entries/s`;
const micros = (value) => scaled(value, 1000, [" µs", " ms", " s"]);
const clock = (time) => new Date(time).toLocaleTimeString([], { hourCycle: "h23" });
const nameOf = (place) => cluster.nodes[place].name || cluster.nodes[place].address;
const colorOf = (place) => PALETTE[place] ?? `hsl(${80 + ((place * 137.5) % 240)} 45% ${35 + (place % 4) * 7}%)`;

function drawHealth() {
  const { health, summary, verdict, tolerance, zones, problems, remedies, warnings } = cluster;
  const list = (title, items) =>
    items.length > 0 && [html("h3", {}, title), html("ul", {}, items.map((item) => html("li", {}, prose(item))))];
  byId("health").className = `wide ${health}`;
  const headline = html("h2", {}, html("span", { class: "badge" }, health), " ", summary);
  const meaning = html("p", {}, [verdict, tolerance].filter(Boolean).join(" · "));
  const lists = [list("Cause", problems), list("What to do", remedies), list("Warnings", warnings)];
  show("health", headline, meaning, zones.map((line) => html("p", {}, line)), lists);
  const { cluster: id, coordinator, sentinel_primary: primary, served_by: node } = cluster;
  const roles = `coordinator ${coordinator ?? "none"}${primary ? ` · Sentinel primary ${primary}` : ""}`;
  show("about", `cluster ${id ?? "not bootstrapped"} · ${roles} · served by ${node}`);
  show("notes", cluster.notes.map((note) => html("p", {}, prose(note))));
}

// A series is a name, a color, whether it is dashed, and how to read its value from a sample.
function drawChart(id, format, series) {
  const values = series.flatMap(([, , , read]) => samples.map((sample) => read(sample) ?? 0));
  const most = Math.max(100, ...values);
  const step = 10 ** Math.floor(Math.log10(most));
  const top = step * [1, 2, 4, 6, 8, 10].find((factor) => step * factor >= most);
  // The time axis grows, so that a page that was just opened is not nearly empty.
  const span = [20_000, 60_000].find((span) => receivedAt - (samples[0]?.at ?? receivedAt) <= span) ?? CHART_MS;
  const line = ([, color, isDashed, read]) => {
    const points = samples.map((sample, at) => {
      if (read(sample) === null) return "";
      const before = samples[at - 1];
      const isJoined = before && read(before) !== null && sample.at - before.at < 2 * TIMEOUT_MS;
      const point = `${100 - (100 * (receivedAt - sample.at)) / span} ${100 - (100 * read(sample)) / top}`;
      return isJoined ? `L${point}` : `M${point}h0`;
    });
    return svg("path", { d: points.join(""), "--color": color, "stroke-dasharray": isDashed ? "2 5" : "none" });
  };
  const entry = ([name, color, , read]) => {
    const value = cluster.traffic && read(cluster.traffic);
    return html("span", {}, swatch(color), `${name} `, html("b", {}, value === null ? "–" : format(value)));
  };
  const axis = (kind, labels) => html("div", { class: `axis ${kind}` }, labels.map((text) => html("span", {}, text)));
  const reporting = cluster.traffic?.nodes ?? cluster.nodes.length;
  const partial = reporting < cluster.nodes.length && html("span", {}, `from ${reporting} of ${cluster.nodes.length} nodes`);
  const grid = svg("path", { class: "grid", d: "M0 0H100M0 50H100" });
  const plot = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true }, grid, series.map(line));
  show(
    id,
    html("p", { class: "legend" }, series.map(entry), partial),
    html("div", { class: "chart" }, axis("y", [format(top), format(top / 2), "0"]), plot, axis("x", [`${span / 1000} s ago`, "now"])),
  );
}

function drawCharts() {
  const kinds = [["read", "var(--accent)"], ["write", "var(--second)"]];
  const pale = (color) => `color-mix(in srgb, ${color} 55%, var(--card))`;
  drawChart("throughput", perSecond, kinds.map(([kind, color]) => [`${kind}s`, color, false, (it) => it[`${kind}s`].per_s]));
  const quantiles = kinds.flatMap(([kind, color]) => [
    [`${kind} p50`, color, false, (it) => it[`${kind}s`].p50_us],
    [`p99`, pale(color), true, (it) => it[`${kind}s`].p99_us],
  ]);
  drawChart("latency", micros, quantiles);
}

function nodeCard(node, place) {
  const { memory, disk, condition, redis } = node;
  const isDown = !node.up && !node.answered;
  const diskState = condition?.disk && condition.disk !== "ok" ? `disk ${condition.disk}` : null;
  const trouble = (memory?.full && "memory full") || (memory?.near_ceiling && "near ceiling") || diskState || (!node.up && "cut off") || (node.impaired && "impaired");
  const state = isDown ? (node.state === "gone" ? "gone" : "unreachable") : trouble || node.state || node.standing || "unknown";
  const tone = isDown ? "unavailable" : trouble || node.cause || state !== "up" ? "degraded" : "ok";
  const used = memory && memory.used_bytes / memory.limit_bytes;
  const isHigh = memory && (memory.used_bytes - memory.evictable_bytes) / memory.limit_bytes > 0.8;
  const free = disk?.free_bytes == null ? "" : `${bytes(disk.free_bytes)} free, `;
  const replicas = node.reported_replicas < node.replicas ? `${node.reported_replicas} of ${node.replicas}` : node.replicas;
  const facts = {
    partitions: `holds ${replicas}, leads ${node.leads}`,
    ...(node.name === cluster.sentinel_primary && { Sentinel: "primary" }),
    // Only leaders serve requests for data. A node's Redis clients may use the leaders on other nodes.
    ...(node.leads > 0 && { "as leader": node.requests_per_s === null ? "–" : perSecond(node.requests_per_s) }),
    ...(redis && {
      Redis: `${redis.connections.toLocaleString()} ${redis.connections === 1 ? "connection" : "connections"}`,
      commands: `${perSecond(redis.commands_per_s)}, errors ${perSecond(redis.errors_per_s)}`,
      latency: redis.p50_us === null ? "–" : `p50 ${micros(redis.p50_us)}, p99 ${micros(redis.p99_us)}`,
    }),
    memory: memory ? [bar(used, isHigh ? "degraded" : "ok"), `${bytes(memory.used_bytes)} of ${bytes(memory.limit_bytes)}`] : "–",
    ...(memory?.evictable_bytes > 0 && { evictable: bytes(memory.evictable_bytes) }),
    ...(memory?.ceiling_bytes && {
      resident: [
        bar(memory.resident_bytes / memory.ceiling_bytes, memory.near_ceiling ? "degraded" : "ok"),
        `${bytes(memory.resident_bytes)} of ${bytes(memory.ceiling_bytes)}`,
      ],
    }),
    disk: disk ? `${free}log ${bytes(disk.wal_bytes)}` : node.durable === false ? "none (memory mode)" : "–",
  };
  return html(
    "div",
    { class: `node ${tone}` },
    html("div", { class: "title" }, swatch(colorOf(place)), html("b", {}, nameOf(place)), html("span", { class: "badge" }, state)),
    muted([node.address, node.host, node.version && `v${node.version}`].filter(Boolean).join(" · ")),
    html("dl", {}, Object.entries(facts).map(([name, value]) => [html("dt", {}, name), html("dd", {}, value)])),
  );
}

function drawNodes() {
  const zones = [...new Set(cluster.nodes.map((node) => node.zone))].sort();
  const section = (zone) => {
    const cards = cluster.nodes.flatMap((node, place) => (node.zone === zone ? [nodeCard(node, place)] : []));
    const title = (zone || zones.length > 1) && html("h3", {}, zone ? `zone ${zone}` : "no zone");
    return html("div", { class: "zone", "--nodes": cards.length }, title, html("div", { class: "cards" }, cards));
  };
  show("nodes", zones.map(section));
}

function drawDetail() {
  const group = cluster.groups.find((group) => group.id === selected);
  byId("map").querySelector(".selected")?.classList.remove("selected");
  if (cluster.groups.length === 0) return show("detail", "There are no partitions yet.");
  if (!group) return show("detail", "Point at a partition for details. D is the directory, which holds the cluster's map.");
  byId("map").querySelector(`[data-id="${group.id}"]`).classList.add("selected");
  const facts = [
    group.health,
    group.leader === null ? "no leader" : `leader ${nameOf(group.leader)}`,
    `${group.live} of ${group.wanted} replicas (${group.replicas.map(nameOf).join(", ")})`,
    group.id > 0 && group.keys !== null && `${group.keys.toLocaleString()} ${group.keys === 1 ? "key" : "keys"}, ${bytes(group.bytes)}`,
    group.entries_per_s !== null && entries(group.entries_per_s),
  ];
  show("detail", html("b", {}, group.id ? `partition ${group.id}` : "directory"), `: ${facts.filter(Boolean).join(" · ")}`);
}

function drawPartitions() {
  const { groups } = cluster;
  const moving = new Set(cluster.moves?.open.map((move) => move.group));
  const measure = (group) => (mode === "size" ? group.bytes : group.entries_per_s) ?? 0;
  const most = Math.max(1, ...groups.map(measure));
  const shade = (share) => `color-mix(in srgb, var(--accent) ${Math.round(12 + 88 * share)}%, var(--card))`;
  const color = (group) => {
    if (mode === "leader") return group.leader === null ? "var(--muted)" : colorOf(group.leader);
    return mode === "health" ? `var(--${group.health})` : shade(measure(group) / most);
  };
  const size = groups.length <= 33 ? 48 : groups.length <= 130 ? 32 : groups.length <= 300 ? 18 : 10;
  const cell = (group) => {
    const attributes = { class: `${group.health}${moving.has(group.id) ? " moving" : ""}`, "data-id": group.id, "--color": color(group) };
    return html("div", attributes, size > 20 && (group.id || "D"));
  };
  byId("map").style.setProperty("--cell", `${size}px`);
  show("map", groups.toSorted((a, b) => a.id - b.id).map(cell));

  const format = mode === "size" ? bytes : entries;
  const leaders = [...new Set(groups.map((group) => group.leader))].filter((place) => place !== null).sort((a, b) => a - b);
  const keys = {
    leader: () => leaders.slice(0, 24).map((place) => [swatch(colorOf(place)), nameOf(place)]),
    health: () => [[swatch("var(--ok)"), "ok"]],
  }[mode]?.() ?? [[swatch(shade(0)), "0"], [swatch(shade(1)), format(most)]];
  const count = (health) => groups.filter((group) => group.id > 0 && group.health === health).length;
  for (const [kind, number] of [["degraded", count("degraded")], ["unavailable", count("unavailable")], ["moving", moving.size]]) {
    if (number > 0) keys.push([html("span", { class: `swatch ${kind}` }), `${number} ${kind}`]);
  }
  show("legend", keys.map((key) => html("span", {}, key)));
  show("modes", MODES.map((name) => html("button", { "aria-pressed": name === mode }, name)));
  drawDetail();
}

function drawLinks() {
  const { nodes, rows } = cluster.links;
  if (nodes.length < 2) return show("links", muted("No other node is known."));
  // A matrix that outgrows its half of the page takes the whole width. If that is too narrow too, its cells shrink.
  const main = document.querySelector("main");
  const width = (nodes.length + 1) * LINK_CELL_PX + SECTION_PADDING_PX;
  const isDense = width > main.clientWidth;
  main.classList.toggle("many-nodes", width > main.clientWidth / 2);
  const cell = (link, from, to) => {
    const path = `${nameOf(from)} → ${nameOf(to)}`;
    if (!link) return html("td", { title: from === to ? "" : `${path}: no link is needed` });
    if (link.state !== "up") {
      const [word, mark, meaning] = LINK_WORDS[link.state];
      return html("td", { class: link.state, title: `${path}: ${meaning}` }, isDense ? mark : word);
    }
    const loss = `${Number((link.loss_ppm / 10_000).toFixed(1))} % loss`;
    const attributes = { class: link.loss_ppm >= LOSSY_PPM ? "lossy" : "up", title: `${path}: ${micros(link.rtt_us)}, ${loss}` };
    if (isDense) return html("td", attributes, (link.rtt_us / 1000).toFixed(link.rtt_us < 9950 ? 1 : 0));
    return html("td", attributes, micros(link.rtt_us), html("small", {}, loss));
  };
  const heading = (place) => html("th", { title: nameOf(place) }, html("span", {}, nameOf(place)));
  const body = rows.map((row, from) => html("tr", {}, heading(nodes[from]), row.map((link, to) => cell(link, nodes[from], nodes[to]))));
  const left = nodes.length < cluster.nodes.length && muted(`${nodes.length} of ${cluster.nodes.length} nodes are shown.`);
  const head = html("tr", {}, html("th"), nodes.map(heading));
  const table = html("table", { class: isDense ? "dense" : "", "--nodes": nodes.length }, head, body);
  show("links", table, isDense && muted("Round trips are in ms, and amber means loss. Point at a cell for details."), left);
}

function drawMoves() {
  if (!cluster.moves) return show("moves", muted("Unknown, because no coordinator answers."));
  const { open, blocked } = cluster.moves;
  const row = (move) =>
    html(
      "tr",
      {},
      html("td", { class: "nowrap" }, move.name, html("small", {}, ` ${move.purpose}`)),
      html("td", {}, `${move.from} → ${move.to}`),
      html("td", {}, move.bytes > 0 && [bar(move.copied / move.bytes), `${bytes(move.copied)} of ${bytes(move.bytes)}`]),
    );
  const table = open.length > 0 ? html("table", {}, open.map(row)) : muted("No replicas are being moved.");
  show("moves", blocked && html("p", {}, "Blocked: ", prose(blocked)), table);
}

function drawEvents() {
  const age = (seconds) => (seconds < 120 ? `${seconds} s` : seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`);
  const row = ({ age_ms, label, subject, count }) =>
    html(
      "tr",
      {},
      html("td", { class: "nowrap muted" }, `${age(Math.floor(age_ms / 1000))} ago`),
      html("td", { class: "nowrap" }, html("b", {}, label)),
      html("td", {}, subject, count > 1 && html("small", {}, ` and ${count - 1} more`)),
    );
  show("events", cluster.events.length > 0 ? html("table", {}, cluster.events.map(row)) : muted("None yet."));
}

// The data is also old after the tab was hidden or the computer slept.
function drawFreshness() {
  const age = Date.now() - receivedAt;
  const isStale = failure !== null || (cluster !== null && age > REFRESH_MS + TIMEOUT_MS / 2);
  const since = cluster ? `Stale data from ${clock(receivedAt)}, ${Math.round(age / 1000)} s ago` : "No data";
  const others = cluster?.nodes.length > 1 ? " The other nodes have this page too." : "";
  byId("stale").hidden = !isStale;
  show("stale", isStale && (failure ? `${since}: ${failure}. Retrying.${others}` : `${since}. Updating…`));
  document.title = `${isStale ? "stale" : (cluster?.health ?? "loading")} · stormy-haystack`;
}

async function load() {
  const response = await fetch("page.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) return (await response.text()).trim().slice(0, 200) || `HTTP status ${response.status}`;
  const [next, previous] = [await response.json(), cluster];
  [cluster, receivedAt] = [next, Date.now()];
  if (next.traffic && next.sampled_ms !== previous?.sampled_ms) samples.push({ ...next.traffic, at: receivedAt });
  samples = samples.filter((sample) => receivedAt - sample.at <= CHART_MS);
  return null;
}

async function drawService() {
  const response = await fetch("refusal.txt", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const reason = response.ok && (await response.text());
  byId("withdrawn").hidden = !reason;
  show("withdrawn", reason && `This node refuses Redis clients, because ${reason}`);
}

async function refresh() {
  const began = performance.now();
  const isVisible = !document.hidden || cluster === null;
  if (isVisible) drawService().catch(() => (byId("withdrawn").hidden = true));
  if (isVisible) failure = await load().catch(() => `${cluster?.served_by ?? "the node"} does not answer`);
  setTimeout(refresh, isVisible ? Math.max(REFRESH_MS / 4, began + REFRESH_MS - performance.now()) : REFRESH_MS / 4);
  drawFreshness();
  if (isVisible && failure === null) {
    document.querySelector("main").hidden = false;
    [drawHealth, drawCharts, drawNodes, drawPartitions, drawLinks, drawMoves, drawEvents].forEach((draw) => draw());
  }
}

byId("modes").addEventListener("click", ({ target }) => {
  if (!MODES.includes(target.textContent)) return;
  mode = target.textContent;
  drawPartitions();
  byId("modes").children[MODES.indexOf(mode)].focus();
});
byId("map").addEventListener("pointerover", ({ target }) => {
  if (target.dataset.id === undefined) return;
  selected = Number(target.dataset.id);
  drawDetail();
});
globalThis.addEventListener("resize", () => cluster && drawLinks());
setInterval(drawFreshness, 1000);
refresh();
