// The viewer's choices. They stand in the page's address, so that a reload or a link keeps them.

const choices = new URLSearchParams(location.hash.slice(1));

// The text of a choice, or null if the viewer has not made it.
export const chosen = (name) => choices.get(name);

export function choose(values) {
  for (const [name, value] of Object.entries(values)) choices.set(name, value);
  history.replaceState(null, "", `#${choices}`);
}
