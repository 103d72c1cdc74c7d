// The manual's section about an agent that does not answer. The agent serves the manual, so the
// section is loaded in advance, and its link opens a dialog.

export const SECTION = "guides/troubleshooting.md#the-agent-does-not-answer";

const dialog = document.getElementById("excerpt");
const content = dialog.querySelector("div");
const link = document.getElementById("manual");

// Loads the section; no-op if it is loaded.
export function load() {
  if (content.hasChildNodes()) return;
  const [page, id] = SECTION.split("#");
  // Unlike `fetch`, this parses HTML without a string, which Trusted Types would reject.
  const request = new XMLHttpRequest();
  request.open("GET", `manual/${page}`);
  request.responseType = "document";
  request.onload = () => {
    const heading = request.response?.getElementById(id);
    if (!heading) return;
    const parts = [heading];
    for (let part = heading.nextElementSibling; part?.matches(":not(h2, h3)"); part = part.nextElementSibling) {
      // Other pages of the manual are not available when the dialog is shown.
      for (const other of part.querySelectorAll("a")) other.replaceWith(...other.childNodes);
      parts.push(part);
    }
    content.replaceChildren(...parts);
  };
  request.send();
}

link.addEventListener("click", (event) => {
  if (!link.href.endsWith(SECTION) || !content.hasChildNodes()) return;
  event.preventDefault();
  dialog.showModal();
});
