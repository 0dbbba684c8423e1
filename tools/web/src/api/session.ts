// The session. It is in localStorage, which unlike a cookie is not shared with ports that guests publish.

import { effect, signal } from '@preact/signals';
import { replaceUrl, route } from '../router';
import type { Api } from '../types';
import { request, token } from './client';

const KEY = 'unibody.session';
/** Why the login is shown. */
export const farewell = signal('');

export function setSession(value: string) {
  if (value) localStorage.setItem(KEY, value);
  else localStorage.removeItem(KEY);
  token.value = value;
}

export function startSession() {
  const read = () => {
    token.value = localStorage.getItem(KEY) ?? '';
  };
  addEventListener('storage', read);
  read();
  effect(() => {
    if (route.value[0] !== 'session') return;
    setSession(route.value.slice(1).join('/'));
    replaceUrl('#/');
  });
}

export async function logIn(body: Api['Login'] | Api['Acceptance']) {
  const path = 'invitation' in body ? '/v1/session/invitation' : '/v1/session';
  // The node has to see the session that this login replaces, or that would outlive the logout.
  setSession((await request<Api['Session']>('POST', path, body, { anonymous: !token.peek() })).token);
  farewell.value = '';
}
