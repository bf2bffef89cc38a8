// Keeps forms and buttons from promising something other than what the server will do.

// The second click of a double click may land on the page that the first one has opened.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button, .button")) event.preventDefault();
}, { capture: true });

function fieldsOf(form) {
  return new URLSearchParams(new FormData(form)).toString();
}

// Actions on many runs follow the filter that was applied, so they are hidden while its form shows another one.
function compareFilter() {
  const form = document.getElementById("filter-runs");
  const applied = form?.cloneNode(true);
  applied?.reset();
  document.body.classList.toggle("unapplied", Boolean(form) && fieldsOf(form) !== fieldsOf(applied));
}

document.addEventListener("input", compareFilter);

// After Back, a search must show what its page is filtered by, and not what was typed to leave that page.
// The forms have autocomplete="off" for that, which does not apply to a page that the browser has kept in memory.
addEventListener("pageshow", (event) => {
  if (event.persisted) for (const form of document.querySelectorAll("form[role=search]")) form.reset();
  compareFilter();
});
