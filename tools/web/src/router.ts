// The view is named by the URL's fragment: `#/vms/web/screen?q=text`.

import { computed, signal } from '@preact/signals';

const fragment = signal('');
export const route = computed(() => fragment.value.split('?')[0].split('/').slice(1).map(decode));
const parameters = computed(() => new URLSearchParams(fragment.value.split('?')[1]));

function decode(part: string) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

export function startRouter() {
  const read = () => {
    fragment.value = location.hash;
  };
  addEventListener('hashchange', read);
  read();
}

export function go(to: string) {
  location.hash = to;
}

/** Changes the URL without an entry in the browser's history. */
export function replaceUrl(to: string) {
  history.replaceState(null, '', to);
  fragment.value = to;
}

export const parameter = (key: string) => parameters.value.get(key) ?? '';

export function setParameter(key: string, value: string) {
  const all = new URLSearchParams(parameters.value);
  if (value) all.set(key, value);
  else all.delete(key);
  replaceUrl((fragment.value.split('?')[0] || '#/') + (all.size ? `?${all}` : ''));
}
