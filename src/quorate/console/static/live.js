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
  let next = node.firstChild;
  for (const child of [...fresh.childNodes]) {
    // Sections come and go, so they are matched by id. All other nodes are matched by position.
    const match = child.id ? node.children.namedItem(child.id) : next;
    if (match?.nodeName === child.nodeName && match.id === child.id) {
      while (next && next !== match) next = remove(next);
      next = match.nextSibling;
      patch(match, child);
    } else {
      node.insertBefore(child, next);
    }
  }
  while (next) next = remove(next);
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
