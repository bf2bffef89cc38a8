// Keeps the page current: fetches it again and changes only what differs, so focus, typing and scrolling survive.

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 20000;

const content = document.getElementById("content");
const connection = document.getElementById("connection");
const live = document.querySelector("#live input");
let updatedAt = new Date();

function patch(node, fresh) {
  if (node.isEqualNode(fresh)) return;
  if (node.nodeType !== Node.ELEMENT_NODE) {
    node.nodeValue = fresh.nodeValue;
    return;
  }
  // The reader decides what is unfolded.
  for (const name of node.getAttributeNames()) {
    if (!fresh.hasAttribute(name) && name !== "open") node.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value && name !== "open") node.setAttribute(name, value);
  }
  patchChildren(node, fresh);
}

// Sections come and go, so a node with an id is matched by it, and any other by its position.
// Each form and all its ancestors need an id, or what is typed into the form could be lost.
function patchChildren(node, fresh) {
  const wanted = new Set([...fresh.childNodes].map(idOf));
  const named = new Map();
  for (const child of [...node.childNodes].filter(idOf)) {
    if (wanted.has(idOf(child))) named.set(idOf(child), child);
    else child.remove();
  }
  let next = node.firstChild;
  for (const child of [...fresh.childNodes]) {
    const id = idOf(child);
    const match = id ? named.get(id) : next;
    named.delete(id);
    if (match?.nodeName !== child.nodeName || idOf(match) !== id) {
      node.insertBefore(child, next);
      continue;
    }
    while (next !== match && !idOf(next)) next = remove(next);
    if (next === match) next = match.nextSibling;
    else node.insertBefore(match, next);
    patch(match, child);
  }
  while (next) next = remove(next);
}

// Not `node.id`: for a form with a field named "id", that is the field.
function idOf(node) {
  return node.getAttribute?.("id") ?? null;
}

function remove(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

function markStale(reason) {
  const text = `${reason} This page is from ${updatedAt.toLocaleTimeString()}.`;
  if (connection.textContent !== text) connection.textContent = text;
  connection.hidden = false;
}

async function refresh() {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("content");
  if (!live.checked) return;
  if (fresh) {
    patch(content, fresh);
    updatedAt = new Date();
    connection.hidden = true;
  } else {
    markStale(response.status === 401 ? "The console has restarted: open its new link." : "The console failed: see its log.");
  }
}

async function poll() {
  if (live.checked && !document.hidden) await refresh().catch(() => markStale("The console does not answer."));
  setTimeout(poll, INTERVAL_MS);
}

live.parentElement.hidden = false;
live.addEventListener("change", () => {
  connection.className = `banner ${live.checked ? "bad" : "plain"}`;
  if (live.checked) connection.hidden = true;
  else markStale("Auto-refresh is off.");
});

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search && !event.target.matches("input")) {
    event.preventDefault();
    search.focus();
  }
});

setTimeout(poll, INTERVAL_MS);
