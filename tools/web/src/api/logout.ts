// Ends sessions. The browser forgets one in any case, but it is over only when the cluster has revoked it.

import { signal } from '@preact/signals';
import type { Api } from '../types';
import { get, hasStatus, request, sleep, token } from './client';
import { logIn, setSession } from './session';

const RETRY_MS = 3000;
/** The number of sessions that the cluster has failed to revoke so far. Their tokens are only in memory. */
export const unrevoked = signal(0);
let logouts = 0;

/** A link can bring a token of the API in place of a session. No logout revokes that. */
async function isApiToken(session: string) {
  const who = await get<Api['UserSummary']>('/v1/session', { seconds: 15, session }).catch(() => undefined);
  return !!who && (who.name === '' || who.name.startsWith('token:'));
}

/** Returns whether nothing is left to revoke. The answer is 401 if the session was over already. */
const revoke = (session: string) =>
  request('DELETE', '/v1/session', undefined, { seconds: 15, session }).then(
    () => true,
    (error) => hasStatus(error, 401) || (hasStatus(error, 409) && isApiToken(session)),
  );

async function keepRevoking(session: string) {
  unrevoked.value++;
  do await sleep(RETRY_MS);
  while (!(await revoke(session)));
  unrevoked.value--;
}

/** Waits for the first attempt. If that fails, more follow for as long as the page is open. */
export async function endSession(session: string) {
  if (!(await revoke(session))) keepRevoking(session);
}

export async function logOut() {
  logouts++;
  // Another tab can replace the session meanwhile, by entering the password again.
  for (let ended = ''; token.value && token.value !== ended;) {
    ended = token.value;
    await endSession(ended);
  }
  setSession('');
}

/** Enters the password again. A logout that comes before the answer also ends the session that the answer brings. */
export async function logInAgain(login: Api['Login']) {
  const before = logouts;
  await logIn(login);
  if (logouts === before) return;
  await logOut();
  throw new Error('You have logged out meanwhile.');
}
