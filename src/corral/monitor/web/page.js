// The page of `corral web`. The server sends a state of several parts, and each function below shows one of them.
//
// Names of nodes, locks, programs and paths come from users. They enter the page as text nodes only: there is no
// innerHTML here, and the Content-Security-Policy refuses it.

const SVG = "http://www.w3.org/2000/svg";
const DAY = 86400;
const LOST = "no connection; trying again";
const NOT_KNOWN = "Not known: corrald has not answered.";
const REFUSED = "the token is no longer valid; open the address that corral web has printed last";
const NO_TOKEN = "this tab has no token; open the address that corral web has printed, or corral web --address";
const AGAIN = 3000; // milliseconds until the next attempt to connect
const KEPT = 120; // seconds that the curve of a mount shows
const CHECKS = 4; // that are shown without a click
const IMAGES = 12; // rows of the table of images
const MANY = 8; // more nodes get small cards

const state = {}; // the parts that are shown
const live = { at: 0, parts: {} }; // the newest state
let at = 0; // Unix seconds of the shown state
let arrived = 0; // when it arrived, by the clock of this browser, which may be wrong
let past = null; // the moment that the slider has chosen; null: the present
let journeys = 0; // into the past, so far
const rates = new Map(); // by `placeOf` a mount
const latencies = new Map(); // by `keyOf` an image

const $ = (id) => document.getElementById(id);

// --- making elements -------------------------------------------------------------------------------------------------

function make(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

function draw(tag, attributes, ...children) {
  return fill(document.createElementNS(SVG, tag), attributes, children);
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter((child) => child !== "" && child != null));
  return element;
}

// Replaces only the children that differ, so that a selected command stays selected.
function patch(parent, children) {
  children.forEach((child, place) => {
    const old = parent.children[place];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.children.length > children.length) parent.lastElementChild.remove();
}

function table(titles, rows) {
  const head = titles.map((title) => make("th", { scope: "col", class: title.split(" ")[0] }, title));
  const cells = (row) => row.map((cell, column) => make("td", { "data-label": titles[column] }, make("div", {}, cell)));
  const body = rows.map((row) => make("tr", {}, cells(row)));
  return make("table", {}, make("thead", {}, make("tr", {}, head)), make("tbody", {}, body));
}

// The sentences about the nodes and processes whose answers are missing.
const notes = (part) => (part?.notes ?? []).map((note) => make("span", { class: "note warn" }, "? ", name(note)));

// A name as its user wrote it. Line breaks become a visible sign, and other invisible characters the escapes that
// `corral top` shows. A name with right-to-left characters does not change the order of the words around it.
function name(text, attributes) {
  const plain = text
    .replace(/\r?\n|\r/g, "\u21b5")
    .replace(/[\0-\x1f\x7f-\x9f\xad\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/g, escaped);
  return make("bdi", attributes, plain === "" ? "(no name)" : plain.trim() ? plain : `"${plain}"`);
}

function escaped(character) {
  const code = character.charCodeAt(0);
  return code < 256 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u${code.toString(16).padStart(4, "0")}`;
}

function nameOf(node) {
  const found = state.cluster.nodes?.find((each) => each.id === node);
  return found ? found.name : `node ${node}`;
}

function program(one) {
  const on = [" on ", name(nameOf(one.node))];
  if (!one.pid) return ["a program", ...on];
  return [one.program ? name(one.program) : "a program", ` (pid ${one.pid})`, ...on];
}

// One, another and a third.
function enumerate(items) {
  return items.map((item, place) => [place === 0 ? "" : place === items.length - 1 ? " and " : ", ", item]);
}

// --- times and sizes -------------------------------------------------------------------------------------------------

const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hourCycle: "h23" });
const now = () => (past === null ? at + (performance.now() - arrived) / 1000 : at);

function lasted(seconds) {
  if (seconds < 0.9995) return `${Math.max(0, Math.round(seconds * 1000))} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return `${Math.floor(seconds / 3600)} h ${Math.round((seconds % 3600) / 60)} min`;
}

// The time since a moment, which goes on by itself.
function since(start, element = make("span")) {
  element.dataset.since = start;
  element.textContent = lasted(Math.round(now() - start) || 1);
  return element;
}

function size(bytes, units = ["B", "KiB", "MiB", "GiB", "TiB"], step = 1024) {
  let unit = 0;
  for (; bytes >= 999.5 && unit < units.length - 1; unit++) bytes /= step;
  return `${unit && bytes < 9.95 ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

const flow = (bytes) => (bytes == null ? "–" : size(bytes, ["B/s", "kB/s", "MB/s", "GB/s"], 1000));
const often = (times) => (times == null ? "–" : `${times < 1 ? times : Math.round(times)}/s`);
const count = (number, thing) => `${number} ${thing}${number === 1 ? "" : "s"}`;

// --- the verdict -----------------------------------------------------------------------------------------------------

const SIGNS = { good: "✓", warn: "▲", bad: "✕" };
const KINDS = { ok: "good", warning: "warn" }; // of a status or a severity
const kindOf = (status) => KINDS[status] ?? "bad";

function cyclesIn(locks) {
  const waits = (locks?.waits ?? []).filter((wait) => wait.cycle);
  return [...new Set(waits.map((wait) => wait.cycle))].map((cycle) =>
    waits.filter((wait) => wait.cycle === cycle).map(program),
  );
}

function message(kind, code, text, remedy = "") {
  const step = remedy && make("span", { class: "remedy" }, "What to do: ", remedy);
  return make("p", { class: `check ${kind}` }, `${SIGNS[kind]} `, code && make("b", {}, `${code} `), make("span", {}, text, step));
}

function checkMessage({ severity, code, cause, next_step: step, command }) {
  const words = step.slice(0, step.length - command.length);
  return message(kindOf(severity), code, name(cause), [name(words), command && make("code", {}, name(command))]);
}

function showState() {
  const { cluster, locks } = state;
  const { status, checks } = cluster.health;
  // The graph finds a deadlock earlier than the lock manager reports it.
  const cycles = checks.some((check) => check.code === "DEADLOCK") ? [] : cyclesIn(locks);
  const messages = [
    ...cycles.map((cycle) =>
      message("bad", "DEADLOCK", [enumerate(cycle), " wait for each other"], "end one of these programs"),
    ),
    ...checks.map(checkMessage),
  ];
  const worst = cycles.length ? "bad" : kindOf(status);
  const nodes = cluster.nodes.length;
  const standby = cluster.nodes.filter((node) => node.standby).length;
  const together = [, "The only node works.", "Both nodes work together."][nodes] ?? `All ${nodes} nodes work together.`;
  const all = standby ? `The cluster works, with ${count(standby, "node")} on standby.` : together;
  if (worst === "good") messages.push(message("good", "HEALTH_OK", all));
  patch($("state"), messages.slice(0, CHECKS));
  patch($("more").lastElementChild, messages.slice(CHECKS));
  $("more").hidden = messages.length <= CHECKS;
  $("more").firstElementChild.textContent = count(messages.length - CHECKS, "more check");
  $("state").className = "";
  document.title = `${SIGNS[worst]} ${cluster.cluster ?? "corral"}`;
  $("where").textContent = "";
  if (!cluster.error) $("where").append("cluster ", name(cluster.cluster), ", seen from ", name(nameOf(cluster.node)));
  if (cluster.votes) $("where").append("; ", name(cluster.votes));
}

// --- nodes -----------------------------------------------------------------------------------------------------------

function showNodes() {
  const { cluster } = state;
  $("nodes").className = cluster.nodes.length > MANY ? "many" : "";
  if (cluster.error) return $("nodes").replaceChildren(make("li", { class: "warn" }, NOT_KNOWN));
  $("nodes").replaceChildren(
    ...cluster.nodes.map((node) => {
      const here = node.link === "self";
      const checks = cluster.health.checks.filter((check) => check.node === node.id);
      const kind = checks.length ? kindOf(checks[0].severity) : node.member && !node.not_known ? "good" : "warn";
      const codes = [...new Set(checks.map((check) => check.code))];
      const links = node.link === "up" ? (node.links ?? []) : [];
      const states = links.map((each) => `link ${each.link} ${each.used && each.state === "up" ? "in use" : each.state}`);
      const link = here ? "this node" : states.join(", ") || `link ${node.link}`;
      const down = node.link === "down" || links.some((each) => each.state === "down");
      return make(
        "li",
        { class: node.member ? "card" : "card away" },
        make("h3", {}, name(node.name), make("span", { class: "faint" }, ` ${node.id}`)),
        make("p", { class: kind }, `${SIGNS[kind]} ${[node.member ? "member" : "not a member", ...codes].join(", ")}`),
        node.remarks?.length ? make("p", { class: "faint" }, node.remarks.join(", ")) : "",
        node.member && node.not_known ? make("p", { class: "warn" }, "not known: ", name(node.not_known)) : "",
        make("p", { class: down ? "warn" : "faint" }, link, node.why && [": ", name(node.why)]),
        node.fence && make("p", { class: "warn" }, name(node.fence)),
        here && past === null ? make("p", { class: "faint", id: "lease" }) : "",
      );
    }),
  );
  showLease();
}

function showLease() {
  const place = $("lease");
  const { left, length } = state.lease ?? {};
  if (!place || left == null) return;
  const level = make("i");
  level.style.width = `${(100 * left) / (length || left || 1)}%`;
  place.replaceChildren(
    left > 0 ? `lease: ${lasted(left)} left` : "the lease has lapsed",
    make("span", { class: "level" }, level),
  );
}

// --- waits for locks -------------------------------------------------------------------------------------------------

function showLocks() {
  const { locks } = state;
  const waits = locks?.waits ?? [];
  const summary = $("lock-summary");
  const waiting = waits.length + locks?.hidden;
  const none = locks?.notes.length ? "No wait is known." : "No program waits for a lock.";
  const some = `${count(waiting, "request")} ${waiting === 1 ? "waits" : "wait"}.`;
  summary.replaceChildren(locks ? (waiting ? some : none) : NOT_KNOWN, ...notes(locks));
  $("lock-text").hidden = !waits.length;
  $("waits").replaceChildren(
    ...waits.map((wait) =>
      make(
        "li",
        { class: wait.cycle ? "bad" : "" },
        program(wait),
        wait.since ? [" has waited ", since(wait.since)] : " waits",
        wait.mode ? ` for ${wait.mode} on ` : " for ",
        name(wait.name),
        " in ",
        name(wait.space),
        wait.blockers.map((blocker, place) => [place ? ", and by " : ". It is held by ", program(blocker)]),
        wait.others ? `, and by ${wait.others} more` : "",
        ".",
        wait.cycle ? " This is a part of a deadlock." : "",
      ),
    ),
  );
  showGraph();
}

// A program points to the lock that it wants, and a lock to the programs that have it.
function graphsOf(locks) {
  const boxes = new Map();
  const arrows = new Map();
  const box = (key, made) => {
    if (!boxes.has(key)) boxes.set(key, { key, cycle: false, ...made() });
    return boxes.get(key);
  };
  const lockBox = (lock) =>
    box(JSON.stringify([lock.space, lock.name]), () => ({
      kind: "lock",
      lines: [[name(lock.name, { title: lock.name })], ["in ", name(lock.space)]],
    }));
  const programBox = (one) =>
    box(`${one.node} ${one.pid}`, () => ({
      kind: "program",
      lines: [
        [one.program ? name(one.program) : "a program"],
        [one.pid ? `pid ${one.pid} on ` : "on ", name(nameOf(one.node))],
      ],
    }));
  const arrow = (from, to, text, start, cycle) => {
    const key = `${from.key} > ${to.key}`;
    const found = arrows.get(key);
    if (found && (found.cycle || !cycle)) return;
    arrows.set(key, { from, to, text, start, cycle });
    if (cycle) from.cycle = to.cycle = true;
  };
  for (const wait of locks.waits) {
    const lock = lockBox(wait);
    arrow(programBox(wait), lock, wait.mode ? `wants ${wait.mode}` : "waits", wait.since, wait.cycle > 0);
    for (const blocker of wait.blockers)
      arrow(
        lock,
        programBox(blocker),
        blocker.mode ? `held in ${blocker.mode}` : "held",
        blocker.since,
        blocker.cycle > 0,
      );
  }
  for (const more of locks.more) {
    const lock = lockBox(more);
    const others = box(`more ${lock.key}`, () => ({ kind: "more", lines: [[count(more.count, "more request")]] }));
    arrow(others, lock, "", null, false);
  }
  return parted([...boxes.values()], [...arrows.values()]);
}

// One graph for each group of boxes that arrows connect; those with a deadlock first.
function parted(boxes, arrows) {
  const groups = new Map(boxes.map((box) => [box, [box]]));
  for (const { from, to } of arrows) {
    const [one, other] = [groups.get(from), groups.get(to)];
    if (one === other) continue;
    one.push(...other);
    for (const box of other) groups.set(box, one);
  }
  return [...new Set(groups.values())]
    .map((group) => ({ boxes: group, arrows: arrows.filter((arrow) => groups.get(arrow.from) === group) }))
    .sort((one, other) => other.boxes.some((box) => box.cycle) - one.boxes.some((box) => box.cycle));
}

// Puts each box into the row behind those that point to it. An arrow that closes a cycle leads back.
function rank({ boxes, arrows }) {
  const after = new Map(boxes.map((box) => [box, []]));
  for (const arrow of arrows) after.get(arrow.from).push(arrow);
  const pointed = new Set(arrows.map((arrow) => arrow.to));
  const order = [];
  const open = new Set();
  const seen = new Set();
  const visit = (box) => {
    seen.add(box);
    open.add(box);
    for (const arrow of after.get(box)) {
      arrow.back = open.has(arrow.to);
      if (!seen.has(arrow.to)) visit(arrow.to);
    }
    open.delete(box);
    order.unshift(box);
  };
  // Boxes in a cycle come first, because an arrow into the middle of a cycle would look like its beginning.
  const first = (box) => (box.cycle ? 0 : pointed.has(box) ? 2 : 1);
  for (const box of [...boxes].sort((one, other) => first(one) - first(other))) if (!seen.has(box)) visit(box);
  for (const box of boxes) box.row = 0;
  const next = (box) =>
    after
      .get(box)
      .filter((arrow) => !arrow.back)
      .map((arrow) => arrow.to);
  for (const box of order) for (const to of next(box)) to.row = Math.max(to.row, box.row + 1);
  for (const box of boxes) if (!pointed.has(box)) box.row = Math.min(...next(box).map((to) => to.row)) - 1;
  const least = Math.min(...boxes.map((box) => box.row));
  const rows = [];
  for (const box of order) (rows[(box.row -= least)] ??= []).push(box);
  // Each box near the middle of those before it, so that few arrows cross; a cycle at the edge along which it closes.
  for (const row of rows) {
    const middle = new Map(
      row.map((box) => {
        const before = arrows
          .filter((arrow) => arrow.to === box && !arrow.back)
          .map((arrow) => rows[arrow.from.row]?.indexOf(arrow.from) ?? 0);
        return [box, before.reduce((sum, place) => sum + place, 0) / (before.length || 1)];
      }),
    );
    row.sort((one, other) => one.cycle - other.cycle || middle.get(one) - middle.get(other));
  }
  return rows;
}

const [WIDTH, HEIGHT] = [156, 46]; // of a box
const READABLE = 0.75; // of its full size; a reader moves a larger picture sideways

function showGraph() {
  const room = $("graph").clientWidth;
  $("graph").replaceChildren(
    ...(state.locks?.waits.length ? graphsOf(state.locks).map((graph) => drawGraph(graph, room)) : []),
  );
}

function drawGraph(graph, room) {
  const rows = rank(graph);
  const longest = Math.max(...rows.map((row) => row.length));
  const wide = room > 640 || longest * WIDTH > room; // the rows are columns then
  const [gap, space] = wide ? [118, 18] : [46, 12];
  const along = (wide ? WIDTH : HEIGHT) + gap;
  const across = (wide ? HEIGHT : WIDTH) + space;
  const closed = graph.arrows.some((arrow) => arrow.back);
  const turn = closed ? (wide ? 50 : 90) : 0; // room for arrows that lead back
  rows.forEach((row, number) =>
    row.forEach((box, place) => {
      const [forward, aside] = [number * along, (place + (longest - row.length) / (closed ? 1 : 2)) * across];
      [box.x, box.y] = wide ? [forward, aside] : [aside, forward];
    }),
  );
  const [length, edge] = [rows.length * along - gap, longest * across - space];
  const [width, height] = wide ? [length, edge + turn] : [edge + turn, length];
  const boxes = graph.boxes.map((box) =>
    draw(
      "foreignObject",
      { x: box.x, y: box.y, width: WIDTH, height: HEIGHT },
      make(
        "div",
        { class: `box ${box.kind}${box.cycle ? " cycle" : ""}` },
        box.lines.map((line) => make("span", {}, line)),
      ),
    ),
  );
  const size = { viewBox: `-3 -3 ${width + 6} ${height + 6}`, width: width + 6, height: height + 6 };
  const words = { role: "img", "aria-label": "Programs and the locks for which they wait. The same follows as text." };
  const arrows = graph.arrows.map((arrow) => drawArrow(arrow, wide, edge));
  const picture = draw(
    "svg",
    { ...size, ...words },
    arrows.map((arrow) => arrow.line),
    arrows.map((arrow) => arrow.label),
    boxes,
  );
  picture.style.minWidth = `${READABLE * width}px`;
  return picture;
}

function drawArrow({ from, to, back, cycle, text, start }, wide, edge) {
  const side = (box, x, y) => [box.x + x * WIDTH, box.y + y * HEIGHT];
  // The curve leaves a box and enters the next one in the direction `way`, after half of the distance between them.
  const [begin, end] = back
    ? wide
      ? [side(from, 0.5, 1), side(to, 0.5, 1)]
      : [side(from, 1, 0.5), side(to, 1, 0.5)]
    : wide
      ? [side(from, 1, 0.5), side(to, 0, 0.5)]
      : [side(from, 0.5, 1), side(to, 0.5, 0)];
  const way = wide === !back ? 0 : 1; // 0: to the right, 1: down
  const turn = back ? edge + 50 : (begin[way] + end[way]) / 2;
  const [one, two] = [begin, end].map((point) => point.map((value, axis) => (axis === way ? turn : value)));
  const tip = [-4, 4].map((aside) =>
    end.map((value, axis) => (axis === way ? value + (back ? 9 : -9) : value + aside)),
  );
  // Arrows meet at a lock. Boxes below each other leave room for a text in the middle, those beside each other do not.
  const t = wide || back ? 0.5 : to.kind === "lock" ? 0.3 : 0.7;
  const bend = [(1 - t) ** 3, 3 * t * (1 - t) ** 2, 3 * t ** 2 * (1 - t), t ** 3];
  const [x, y] = [0, 1].map((axis) => [begin, one, two, end].reduce((sum, point, n) => sum + bend[n] * point[axis], 0));
  const label = draw("text", { x, y: y + (wide && !back ? -6 : 4), class: cycle ? "cycle" : "" }, text);
  if (start) label.append(" ", since(start, draw("tspan")));
  const curve = draw("path", { d: `M${begin} C${one} ${two} ${end}` });
  const head = draw("path", { class: "tip", d: `M${tip[0]} L${end} L${tip[1]}z` });
  return { line: draw("g", { class: cycle ? "cycle" : "" }, curve, head), label };
}

// --- mounts ----------------------------------------------------------------------------------------------------------

const placeOf = (mount) => `${mount.node} ${mount.path}`;

function stateOf({ state, reason, recovers }) {
  if (state === "mounted") return recovers ? make("div", { class: "warn" }, "▲ recovers") : "";
  const kind = ["starting", "restarting", "detached", "missing", "not known"].includes(state) ? "warn" : "bad";
  return make("div", { class: kind }, `${SIGNS[kind]} ${state}`, reason && [": ", name(reason)]);
}

function showMounts() {
  const { mounts } = state;
  if (!mounts?.length)
    return patch($("mounts"), [make("p", { class: "faint" }, mounts ? "No node has mounted a filesystem." : NOT_KNOWN)]);
  const titles = ["node", "mount point", "free", "read", "written", "operations", "waiting"];
  const rows = mounts.map((mount) => [
    name(nameOf(mount.node)),
    [mount.path && name(mount.path), mount.filesystem && [" ", name(mount.filesystem, { class: "faint" })], stateOf(mount)],
    [
      mount.free == null ? "–" : [size(mount.free), make("span", { class: "faint" }, ` of ${size(mount.size)}`)],
      mount.deleting ? make("div", { class: "faint" }, `still freeing up to ${size(mount.deleting)}`) : "",
    ],
    flow(mount.read),
    flow(mount.written),
    often(mount.operations),
    String(mount.waiting ?? "–"),
    make("div", { class: "curve", "data-place": placeOf(mount) }),
  ]);
  $("mounts").replaceChildren(table([...titles, past === null ? "last two minutes" : ""], rows));
  showCurves();
}

function showFiles() {
  const { files } = state;
  const rows = (files?.files ?? []).map((file) => [
    name(file.node),
    [name(file.name), " ", name(file.space, { class: "faint" })],
    flow(file.read),
    flow(file.written),
    often(file.requests),
    String(file.waiting),
  ]);
  const missing = past === null ? "Not known yet." : "Not known: files are only measured while a page is open.";
  const none = files?.notes.length ? "No busy file is known." : "No file is used at present.";
  const summary = files ? (rows.length ? "" : none) : state.cluster.error ? NOT_KNOWN : missing;
  $("files").replaceChildren(
    make("p", { class: "faint" }, summary, notes(files)),
    rows.length ? table(["node", "file", "read", "written", "operations", "waiting"], rows) : "",
  );
}

function showCurves() {
  if (past !== null) return;
  for (const place of document.querySelectorAll(".curve"))
    place.replaceChildren(curve(rates.get(place.dataset.place) ?? [], ["reading", "writing"]));
}

// A mount whose rates are not known has no curve, because a line at zero would show an idle mount.
function keepRates() {
  const mounts = (live.parts.mounts ?? []).filter((mount) => mount.read != null);
  const before = new Map(rates);
  rates.clear();
  for (const mount of mounts) {
    const kept = (before.get(placeOf(mount)) ?? []).filter(([when]) => when > live.at - KEPT);
    rates.set(placeOf(mount), [...kept, [live.at, mount.read, mount.written]]);
  }
}

// Each entry has a time, and a value for each kind of line.
function curve(kept, kinds, least = 1) {
  const top = Math.max(least, ...kept.flatMap(([, ...values]) => values));
  const line = (kind, which) => {
    const points = kept.map((entry) => `${KEPT + entry[0] - live.at},${29 - (28 * entry[which + 1]) / top}`);
    return draw("polyline", { class: kind, points: points.join(" ") });
  };
  return draw("svg", { viewBox: `0 0 ${KEPT} 30`, preserveAspectRatio: "none", "aria-hidden": "true" }, kinds.map(line));
}

// --- datastores and images -------------------------------------------------------------------------------------------

const LEVELS = [0.002, 0.02, 0.1]; // The latencies in seconds at which the colour of an image changes.
const levelOf = (latency) => (latency == null ? 0 : 1 + LEVELS.filter((limit) => latency >= limit).length);
const delay = (seconds) => (seconds == null ? "–" : seconds < 0.00995 ? `${(seconds * 1000).toFixed(1)} ms` : lasted(seconds));
const keyOf = (image) => JSON.stringify([image.node, image.space, image.name]);
const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
const ORDERS = {
  latency_p99: (image) => image.latency_p99 ?? -1,
  requests: (image) => image.reads + image.writes,
  bytes: (image) => image.read + image.written,
};

function showDatastores() {
  const datastores = state.datastores?.datastores ?? [];
  const opened = [...$("datastores").querySelectorAll("details[open]")].map((each) => each.dataset.name);
  $("storage").hidden = !datastores.length;
  patch($("datastores"), datastores.map((datastore) => datastoreCard(datastore, opened.includes(datastore.name))));
}

// The sentences about the space of the snapshots on a datastore, if any have been counted there.
function snapshotNotes(held) {
  if (!held) return "";
  const moment = (seconds) => new Date(seconds * 1000).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
  const line = (kind, ...parts) => make("p", { class: kind }, parts);
  const { largest, uncounted, oldest_by_hand: oldest } = held;
  return [
    uncounted < held.subjects ? line("", "Snapshots hold up to ", make("b", {}, size(held.held_bytes)), `, as of ${moment(held.counted)}.`) : "",
    uncounted ? line("warn", `The space of the snapshots of ${count(uncounted, "subject")} is not known.`) : "",
    largest ? line("faint", "Largest part: ", name(largest)) : "",
    oldest ? line("faint", "Oldest by hand: ", name(oldest.name), " of ", name(oldest.subject), `, ${moment(oldest.time)}`) : "",
  ];
}

function datastoreCard(datastore, isOpen) {
  if (!datastore.hosts.length) {
    const why = datastore.stopped ? "It is stopped." : "No host has a working mount of it.";
    return make("li", { class: "card" }, make("h3", {}, name(datastore.name)), make("p", { class: "warn" }, why));
  }
  const { size: capacity, used, shared, provisioned, largest } = datastore;
  const bar = (kind, bytes) => {
    const part = make("i", { class: kind });
    part.style.width = `${((100 * (bytes ?? 0)) / Math.max(1, capacity, provisioned)).toFixed(1)}%`;
    return part;
  };
  const figure = (value, title) => make("p", {}, make("b", {}, value), make("span", {}, title));
  const known = (bytes) => (bytes == null ? "?" : size(bytes));
  const images = datastore.images == null ? "" : `, ${count(datastore.images, "image")}${datastore.is_whole ? "" : " or more"}`;
  const lun = `LUN: ${delay(datastore.latency)}, 99th percentile ${delay(datastore.latency_p99)}, on `;
  const sizes = (image) => make("span", { class: "faint" }, `${size(image.allocated)} of ${size(image.size)}`);
  return make(
    "li",
    { class: "card" },
    make("h3", {}, name(datastore.name), make("span", { class: "faint" }, count(datastore.hosts.length, "host"), images)),
    make("div", { class: "space", "aria-hidden": "true" }, [
      bar("capacity", capacity),
      bar(used >= 0.9 * capacity ? "used warn" : "used", used),
      bar("provisioned", provisioned),
    ]),
    make("div", { class: "figures" }, [
      figure(known(used), "used"),
      figure(known(capacity), "size"),
      figure(known(provisioned), "provisioned"),
      figure(known(shared), "saved by clones"),
    ]),
    snapshotNotes(datastore.snapshots),
    datastore.latency == null ? "" : make("p", { class: levelOf(datastore.latency) > 2 ? "warn" : "faint" }, lun, name(datastore.slowest_host)),
    largest.length
      ? make("details", { "data-name": datastore.name, ...(isOpen && { open: "" }) }, [
          make("summary", {}, "the largest images"),
          largest.map((image) => make("p", {}, name(image.path), sizes(image))),
        ])
      : "",
  );
}

function showImages() {
  const images = state.datastores?.images ?? [];
  $("guests").hidden = !images.length;
  if (!images.length) return;
  const requests = often(sum(images, ORDERS.requests));
  const limits = ["idle", ...LEVELS.map((limit) => `below ${lasted(limit)}`), "slower"];
  $("legend").replaceChildren(
    `${count(images.length + state.datastores.hidden, "image")}, ${requests}, ${flow(sum(images, ORDERS.bytes))}. Median latency:`,
    ...limits.flatMap((text, level) => [make("i", { class: `tile l${level}` }), text]),
  );
  const hosts = new Map(state.cluster.nodes.map((node) => [node.name, []]));
  for (const image of images) hosts.get(image.node)?.push(image);
  patch($("wall"), [...hosts].filter(([, own]) => own.length).map(([host, own]) => hostCard(host, own)));
  showImageTable(images);
}

// A tile has no number in its title, so that it stays the same element under the pointer.
function hostCard(host, images) {
  const tile = (image) =>
    make("i", { class: `tile l${levelOf(image.latency)}`, title: `${image.guest} ${image.name}`, "data-image": image.name });
  const byName = [...images].sort((one, other) => keyOf(one).localeCompare(keyOf(other)));
  return make("li", { class: "card" }, make("p", {}, name(host), make("span", { class: "faint" }, images.length)), make("div", {}, byName.map(tile)));
}

function showImageTable(images) {
  const wanted = $("filter").value.trim().toLowerCase();
  const rank = ORDERS[$("order").value];
  const found = images.filter((image) => [image.guest, image.name, image.node, image.space].some((text) => text.toLowerCase().includes(wanted)));
  const timed = (seconds) => make("span", { class: ["", "", "", "warn", "bad"][levelOf(seconds)] }, delay(seconds));
  const rows = found
    .sort((one, other) => rank(other) - rank(one))
    .slice(0, IMAGES)
    .map((image) => [
      [image.guest ? name(image.guest) : "?", make("span", { class: "note faint" }, name(image.space), ":", name(image.name))],
      name(image.node),
      often(image.reads),
      often(image.writes),
      flow(image.read + image.written),
      timed(image.latency),
      timed(image.latency_p99),
      past === null ? curve(latencies.get(keyOf(image)) ?? [], ["latency"], LEVELS[0]) : "",
    ]);
  const titles = ["guest and image", "host", "reads", "writes", "throughput", "median", "99th percentile"];
  $("shown").textContent = `${rows.length} of ${count(found.length, "image")}`;
  $("images").replaceChildren(rows.length ? table([...titles, past === null ? "median, two minutes" : ""], rows) : "");
}

function keepLatencies() {
  const before = new Map(latencies);
  latencies.clear();
  for (const image of live.parts.datastores?.images ?? []) {
    const kept = (before.get(keyOf(image)) ?? []).filter(([when]) => when > live.at - KEPT);
    latencies.set(keyOf(image), [...kept, [live.at, image.latency ?? 0]]);
  }
}

$("filter").addEventListener("input", showImages);
$("order").addEventListener("change", showImages);
$("wall").addEventListener("pointerdown", ({ target }) => {
  $("filter").value = target.dataset.image ?? "";
  showImages();
});

// --- protected guests ------------------------------------------------------------------------------------------------

const RESTARTS = 20; // The timeline shows so many restarts of guests.
const SNAPSHOTS = 10; // It shows the snapshots of so many guests.
const GUEST_KINDS = { running: "good", stopped: "faint", waiting: "bad", failed: "bad", paused: "bad" };

function showProtected() {
  const { hosts = [], guests = [] } = state.protected ?? {};
  $("protection").hidden = !hosts.length;
  const nodes = new Set([...hosts, ...guests].map((each) => each.node).sort((one, other) => one - other));
  const card = (node) =>
    protectedCard(node, hosts.find((host) => host.node === node), guests.filter((guest) => guest.node === node));
  patch($("protected"), [...[...nodes].map(card), ...(guests.length ? [replicaCard(guests, new Set(state.protected.uncopied))] : [])]);
}

function replicaCard(guests, uncopied) {
  const lacking = guests.filter((guest) => uncopied.has(guest.name));
  if (!lacking.length) return make("li", { class: "card replicas" }, make("h3", {}, "Each guest has a current second copy"));
  const text = ({ target, time, error }) => make("div", {}, name(target), time ? `: from ${new Date(1000 * time).toLocaleString()}` : ": none yet", error && ["; ", name(error)]);
  const late = (guest) => make("li", { class: "warn long" }, "▲ ", name(guest.name), guest.replicas.map(text));
  const plain = (guest) => make("li", { class: "faint" }, "○ ", name(guest.name));
  return make(
    "li",
    { class: "card replicas" },
    make("h3", {}, "No current second copy", make("span", { class: "faint" }, `${lacking.length} of ${count(guests.length, "guest")}`)),
    make("ul", {}, lacking.filter((guest) => guest.replicas.length).map(late), lacking.filter((guest) => !guest.replicas.length).map(plain)),
  );
}

// Guests that need attention come first, with one entry for each cause. The others get only their names.
function protectedCard(node, host, guests) {
  const used = sum(guests.filter((guest) => ["running", "paused"].includes(guest.state)), (guest) => guest.memory);
  const room = host ? `${size(used)} of ${size(host.memory)}` : "does not report";
  const remarkOf = (guest) => guest.why || (guest.risk && `not protected: ${guest.risk}`);
  const causes = {};
  for (const guest of guests.filter(remarkOf)) (causes[`${guest.state} ${remarkOf(guest)}`] ??= []).push(guest);
  const others = guests.filter((guest) => !remarkOf(guest)).map((guest) => [guest]);
  const item = (group) => {
    const [guest] = group;
    const remark = remarkOf(guest);
    const names = enumerate(group.map((each) => name(each.name)));
    const [title, list] = group.length > 1 ? [count(group.length, "guest"), make("div", {}, names)] : [names, ""];
    const kind = guest.state === "running" && remark ? "warn" : (GUEST_KINDS[guest.state] ?? "warn");
    const words = guest.state === "running" ? "" : ` (${guest.state})`;
    return make("li", { class: `${kind}${remark ? " long" : ""}` }, SIGNS[kind] ?? "○", " ", title, words, remark && [": ", name(remark)], list);
  };
  return make(
    "li",
    { class: "card" },
    make("h3", {}, node ? name(nameOf(node)) : "no host", node ? make("span", { class: "faint" }, room) : ""),
    host?.problem ? make("p", { class: "warn" }, "▲ takes no guests: ", name(host.problem)) : "",
    make("ul", {}, [...Object.values(causes), ...others].map(item)),
  );
}

function restartItems() {
  const restarts = (state.protected?.guests ?? []).flatMap((guest) => guest.restarts.map((each) => ({ ...each, guest: guest.name })));
  const item = ({ at, guest, target, cause }) =>
    make(
      "li",
      { class: "card restart" },
      make("h3", {}, "Restart of ", name(guest), " on ", name(nameOf(target)), make("span", { class: "faint" }, ` at ${clock(at)}`)),
      make("p", { class: "faint" }, "Cause: ", name(cause)),
    );
  return restarts
    .filter((each) => each.at > now() - DAY)
    .sort((one, other) => other.at - one.at)
    .slice(0, RESTARTS)
    .map((each) => [each.at + 1, item(each)]); // Its time is in whole seconds, and follows that of its failure.
}

// Each guest has one entry, at the time of its last snapshot.
function snapshotItems() {
  const text = ([at, snapshot]) => [name(snapshot), ` at ${clock(at)}`];
  const item = (guest) =>
    make(
      "li",
      { class: "card restart" },
      make("h3", {}, "Snapshots last made of ", name(guest.name)),
      make("p", { class: "faint" }, enumerate(guest.snapshots.map(text).reverse())),
    );
  return (state.protected?.guests ?? [])
    .map((guest) => [guest.snapshots?.at(-1)?.[0] ?? 0, guest])
    .filter(([at]) => at > now() - DAY)
    .sort(([one], [other]) => other - one)
    .slice(0, SNAPSHOTS)
    .map(([at, guest]) => [at, item(guest)]);
}

// --- recoveries ------------------------------------------------------------------------------------------------------

// Each step has a colour of its own.
const STEPS = ["detected", "agreed", "fenced", "leases over", "locks recovered", "journals replayed", "resumed"];
const ENDS = {
  "": "▲ The recovery has not ended yet.",
  lost: "▲ corrald of this node ended during the recovery, so its log has no more steps.",
};
const colour = (step) => `s${STEPS.indexOf(step)}`;

// A participant has the form NODE.SERIAL.
const participant = (member) => ["a process of ", name(nameOf(parseInt(member))), ` (participant ${member})`];

function showRecoveries() {
  const recoveries = state.recoveries ?? [];
  const items = recoveries.map((recovery) => {
    const { steps } = recovery;
    const last = steps.at(-1)[1];
    const nodes = enumerate(recovery.nodes.map((node) => name(nameOf(node))));
    const who = nodes.length ? nodes : enumerate(recovery.members.map(participant));
    const what = recovery.failed ? " failed" : " left";
    return make(
      "li",
      { class: "card" },
      make("h3", {}, who, what, make("span", { class: "faint" }, ` at ${clock(recovery.at)}`)),
      make(
        "p",
        { class: recovery.end === "resumed" ? "" : "warn" },
        ENDS[recovery.end] ?? `The remaining members resumed after ${lasted(last / 1000)}.`,
      ),
      make("div", { class: "bar", "aria-hidden": "true" }, bar(steps)),
      make(
        "ol",
        { class: "steps" },
        steps.map(([step, ms], place) =>
          make(
            "li",
            { class: colour(step) },
            step,
            make("span", { class: "faint" }, place ? `+${lasted(ms / 1000)}` : clock(recovery.at)),
          ),
        ),
      ),
    );
  });
  const none = make("li", { class: "faint" }, "No node has failed or left in the time that the log covers.");
  const timed = [...items.map((item, place) => [recoveries[place].at, item]), ...restartItems(), ...snapshotItems()];
  timed.sort(([one], [other]) => other - one);
  $("recoveries").replaceChildren(...(timed.length ? timed.map(([, item]) => item) : [none]));
}

function bar(steps) {
  return steps.slice(1).map(([step, ms], place) => {
    const part = make("i", { class: colour(step) });
    part.style.flexGrow = Math.max(0, ms - steps[place][1]);
    return part;
  });
}

// --- the moment that is shown ----------------------------------------------------------------------------------------

const SHOW = {
  cluster: [showState, showDatastores, showImages, showNodes, showLocks, showMounts, showFiles, showRecoveries],
  lease: [showLease, showCurves],
  locks: [showState, showLocks],
  mounts: [showMounts],
  files: [showFiles],
  datastores: [showDatastores, showImages],
  protected: [showProtected, showRecoveries],
  recoveries: [showRecoveries],
};

function show(moment, parts) {
  at = moment;
  arrived = performance.now();
  Object.assign(state, parts);
  if (!state.cluster) return;
  document.querySelector("main").className = "";
  for (const each of new Set(Object.keys(parts).flatMap((part) => SHOW[part] ?? []))) each();
}

function showMode(text, kind) {
  $("mode").textContent = text;
  $("mode").className = kind;
}

// What the page shows may be wrong from now on, until the next answer.
function showLost(reason) {
  showMode(reason, "lost");
  document.title = document.title.replace(/^[✓▲✕]/, "?");
  $("state").className = "old";
}

function showMoment() {
  const slider = $("moment");
  const end = Math.ceil(live.at);
  slider.max = end;
  slider.min = end - DAY;
  slider.value = past ?? end;
  const text = past === null ? "live" : `${clock(past)}, ${lasted(live.at - past)} ago`;
  slider.setAttribute("aria-valuetext", text);
  slider.dataset.at = past ?? ""; // the value of a slider is rounded to its step
  showMode(text, past === null ? "" : "past");
  $("now").disabled = $("later").disabled = past === null;
}

// The answer, or undefined if the server is away.
async function get(path) {
  try {
    return await fetch(path, { headers: { Authorization: `Bearer ${token}` } });
  } catch {
    showLost(LOST);
  }
}

async function travel(moment, step = "") {
  const journey = ++journeys;
  const answer = await get(`/at?t=${moment}${step && `&step=${step}`}`);
  if (!answer || journey !== journeys) return; // the slider has moved on
  if (!answer.ok) {
    if (step === "later") return returnToPresent();
    if (step) return showMode("no earlier change is known", "past");
    past = moment;
    showMoment();
    const unknown = `Nothing is known about ${clock(moment)}: corral web did not run, or got no answer.`;
    patch($("state"), [message("warn", "", unknown)]);
    document.querySelector("main").className = "unknown";
    return;
  }
  const found = await answer.json();
  past = found.at;
  showMoment();
  show(found.at, { lease: null, locks: null, mounts: null, files: null, datastores: null, protected: null, recoveries: null, ...found.parts });
}

function returnToPresent() {
  journeys++;
  past = null;
  showMoment();
  show(live.at, { lease: null, locks: null, mounts: null, files: null, datastores: null, ...live.parts });
}

async function showDay() {
  const answer = await get("/day");
  if (!answer?.ok) return;
  const { spans } = await answer.json();
  const begin = live.at - DAY;
  const mark = (from, to, kind) => {
    const element = make("i", { class: kind });
    element.style.left = `${(100 * (Math.max(from, begin) - begin)) / DAY}%`;
    if (to) element.style.width = `${(100 * (to - Math.max(from, begin))) / DAY}%`;
    return element;
  };
  const recoveries = (live.parts.recoveries ?? []).filter((recovery) => recovery.at > begin);
  $("known").replaceChildren(
    ...spans.map(([from, to]) => mark(from, to, "")),
    ...recoveries.map((recovery) => mark(recovery.at, 0, "recovery")),
  );
}

let waiting = 0;
$("moment").addEventListener("input", (event) => {
  clearTimeout(waiting);
  const moment = Number(event.target.value);
  if (moment >= live.at - 5) return returnToPresent();
  waiting = setTimeout(() => travel(moment), 60);
});
$("earlier").addEventListener("click", () => travel(past ?? live.at, "earlier"));
$("later").addEventListener("click", () => travel(past, "later"));
$("now").addEventListener("click", returnToPresent);

// An EventSource cannot send a header, so this reads the events itself.
async function connect() {
  const answer = await get("/events");
  if (answer?.ok) {
    if (live.at) showMoment();
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let part; !(part = await reader.read().catch(() => ({ done: true }))).done; ) {
      const events = (rest + part.value).split("\n\n");
      rest = events.pop();
      // An error of one event must not end the stream.
      for (const event of events) queueMicrotask(() => receive(JSON.parse(event.slice("data: ".length))));
    }
  }
  showLost(answer?.status !== 401 ? LOST : token ? REFUSED : NO_TOKEN);
  setTimeout(connect, AGAIN);
}

function receive(message) {
  const first = !live.at;
  live.at = message.at;
  if ($("state").className && state.cluster && past === null) showState();
  Object.assign(live.parts, message.parts);
  if ("lease" in message.parts || "mounts" in message.parts) keepRates();
  if ("datastores" in message.parts) keepLatencies();
  if (past !== null) return;
  if (document.activeElement !== $("moment")) showMoment();
  show(message.at, first ? live.parts : message.parts);
  if (first || "recoveries" in message.parts) showDay();
}

// --- beginning -------------------------------------------------------------------------------------------------------

// The storage of a tab belongs to one port. A cookie would go to every program that listens on this host.
const token = (new URLSearchParams(location.search).get("token") ?? sessionStorage.getItem("token") ?? "").replace(/[^\w-]/g, "");
sessionStorage.setItem("token", token);
if (location.search) history.replaceState(null, "", "/");
connect();
setInterval(() => {
  if (past === null)
    for (const element of document.querySelectorAll("[data-since]")) since(Number(element.dataset.since), element);
}, 1000);
setInterval(showDay, 60000);
let wide = innerWidth;
addEventListener("resize", () => {
  if (innerWidth !== wide && state.cluster) showGraph();
  wide = innerWidth;
});
