// Leads from the old address of a heading to its current address. The agent cannot redirect, because
// a browser does not send the fragment.

function followMove() {
  for (const link of document.querySelectorAll('a[data-old-fragment]')) {
    if (link.dataset.oldFragment === location.hash) {
      location.replace(link.href);
    }
  }
}

addEventListener('hashchange', followMove);
followMove();
