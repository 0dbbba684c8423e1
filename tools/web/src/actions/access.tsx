// One's own account, users, tokens and certificates. The command line has no sessions, so an account has no commands.

import { base } from '../api/client';
import { setSession } from '../api/session';
import { date, now, url, words } from '../format';
import { me } from '../state';
import type { Api, Role } from '../types';
import { Copyable } from '../ui/copyable';
import { QrCode } from '../ui/qr';
import { type Action, call, type Field, flag, table, type Values } from './action';
import { guarded, stillListed } from './guards';
import { NAME } from './parts';

const role = 'admin';
const roleField = (value: Role): Field => ({
  key: 'role',
  label: 'Role',
  type: 'cards',
  value,
  choices: [
    ['viewer', 'Viewer\nSees the state, and changes nothing'],
    ['operator', 'Operator\nRuns VMs. Cannot destroy backups'],
    ['admin', 'Admin\nEverything. Equals root on every node'],
  ],
});
const invitation = (answer: Api['Invitation']) => (
  <>
    <p>Send this link to the user. It sets a password once, and expires on {date(answer.until)}.</p>
    <Copyable label="Invitation" text={`${base.value || location.origin}/${url`#/invitation/${answer.invitation}`}`} />
  </>
);

export const NEW_PASSWORD: Field[] = [
  { key: 'password', label: 'New password', type: 'password', min: 12, hint: 'At least 12 characters.' },
  { key: 'again', label: 'Repeat it', type: 'password' },
];
export const passwordsDiffer = (v: Values) => v.password !== v.again && 'The two passwords differ.';

export function accountActions({ name, totp }: Api['UserSummary']) {
  const key = Array.from(
    crypto.getRandomValues(new Uint8Array(32)),
    (byte) => 'ABCDEFGHIJKLMNOPQRSTUVWXYZ234567'[byte % 32],
  ).join('');
  return table({
    password: {
      label: 'Change password',
      title: 'Change your password',
      role: 'viewer',
      text: 'Your other sessions are logged out.',
      fields: NEW_PASSWORD,
      problem: passwordsDiffer,
      plan: (v) => call<'NewPassword'>([], 'PUT', '/v1/session/password', { password: v.password }),
      result: (session: Api['Session']) => void setSession(session.token),
    },
    totpOn: {
      label: 'Turn on',
      title: 'Turn on one-time codes',
      role: 'viewer',
      applies: !totp,
      text: (
        <div class="stack">
          <p>Scan this with an authenticator app, and enter the code that it shows.</p>
          <QrCode text={url`otpauth://totp/Unibody:${name}?secret=${key}&issuer=Unibody`} />
          <Copyable label="Key" text={key} />
        </div>
      ),
      fields: [{ key: 'code', label: 'Code' }],
      plan: (v) => call<'NewTotp'>([], 'PUT', '/v1/session/totp', { key, code: v.code.replaceAll(' ', '') }),
    },
    totpOff: {
      label: 'Turn off',
      title: 'Turn off one-time codes',
      role: 'viewer',
      applies: totp,
      danger: true,
      text: 'You then log in with only your password.',
      plan: () => call([], 'DELETE', '/v1/session/totp'),
    },
  });
}

export const accessActions = () =>
  table({
    invite: {
      label: 'Invite user',
      title: 'Invite a user',
      role,
      fields: [NAME, roleField('operator')],
      result: invitation,
      plan: (v) =>
        call<'NewUser'>(['user', 'create', v.name || 'NAME', '--role', v.role], 'POST', '/v1/users', {
          name: v.name,
          role: v.role as Role,
        }),
    },
    token: {
      label: 'Create token',
      title: 'Create a token',
      role,
      fields: [
        NAME,
        roleField('viewer'),
        { key: 'days', label: 'Days until it expires', type: 'number', min: 1, optional: true },
      ],
      plan: (v) =>
        call<'TokenSummary'>(
          ['token', 'create', v.name || 'NAME', '--role', v.role, flag('for', v.days && `${v.days}d`)],
          'POST',
          '/v1/tokens',
          { name: v.name, role: v.role as Role, until: v.days ? now() + Number(v.days) * 86400 : undefined },
        ),
      result: (answer: Api['CreatedToken']) => (
        <>
          <p>Copy it now. It cannot be shown again.</p>
          <Copyable label="Token" text={answer.token} />
        </>
      ),
    },
  });

export function userActions(user: Api['UserSummary']) {
  const { name } = user;
  const path = url`/v1/users/${name}`;
  // Users have no number, but a new one has another invitation until they accept it.
  const isListed = stillListed<Api['UserSummary'][]>(`The user ${name}`, '/v1/users', (all) =>
    all.some((one) => one.name === name && (!one.invited_until || one.invited_until === user.invited_until)),
  );
  return guarded(isListed, {
    role: {
      label: 'Change role',
      title: `Change the role of ${name}`,
      role,
      fields: [roleField(user.role)],
      plan: (v) => call<'NewRole'>(['user', 'set', name, '--role', v.role], 'PUT', path, { role: v.role as Role }),
    },
    // One's own session would end before the new link could be copied.
    reset: {
      label: 'Reset login',
      title: `Reset the login of ${name}`,
      role,
      applies: name !== me.value?.name,
      danger: true,
      text: 'Their password, one-time codes and sessions are revoked. You get a new invitation for them.',
      result: invitation,
      plan: () => call(['user', 'reset', name], 'POST', `${path}/reset`),
    },
    remove: {
      label: 'Delete',
      title: `Delete ${name}`,
      role,
      confirm: name,
      text: 'They are logged out, and their tasks are cancelled.',
      plan: () => call(['user', 'delete', name], 'DELETE', path),
    },
  });
}

export const revokeAction = ({ name, ...token }: Api['TokenSummary']): Action => ({
  label: 'Delete',
  title: `Delete the token ${name}`,
  role,
  ...stillListed<Api['TokenSummary'][]>(`The token ${name}`, '/v1/tokens', (all) =>
    all.some((one) => one.name === name && one.role === token.role && one.until === token.until),
  ),
  danger: true,
  text: 'Programs that use it are refused from now on.',
  plan: () => call(['token', 'delete', name], 'DELETE', url`/v1/tokens/${name}`),
});

export const rightsAction = (rights: Api['OperatorRights']): Action => ({
  label: 'Change',
  title: 'Change what operators may reach',
  role,
  fields: [
    {
      key: 'hosts',
      label: 'Internal hosts for downloads',
      optional: true,
      value: rights.import_hosts.join(', '),
      hint: 'Each as `HOST` or `HOST:PORT`, separated by commas.',
    },
    { key: 'networks', label: 'Bridged networks', optional: true, value: rights.networks.join(', ') },
  ],
  plan: (v) =>
    call<'OperatorRights'>(
      [
        'cluster',
        'set',
        '--operator-import-hosts',
        words(v.hosts).join(),
        '--operator-networks',
        words(v.networks).join(),
      ],
      'PUT',
      '/v1/settings/operators',
      { import_hosts: words(v.hosts), networks: words(v.networks) },
    ),
});

export const certificateActions = () =>
  table({
    set: {
      label: 'Install certificate',
      title: 'Install your own certificate',
      role,
      text: 'All nodes serve it for its names.',
      fields: [
        {
          key: 'from',
          label: 'Source',
          type: 'cards',
          choices: [
            ['files', 'Files'],
            ['text', 'Paste'],
          ],
        },
        {
          key: 'chainFile',
          label: 'Certificate file',
          type: 'attachment',
          hint: 'PEM, DER, .p7b or .pfx, with any intermediate certificates.',
          when: (v) => v.from === 'files',
        },
        {
          key: 'keyFile',
          label: 'Key file',
          type: 'attachment',
          optional: true,
          hint: 'Unless the key is in the first file.',
          when: (v) => v.from === 'files',
        },
        {
          key: 'chain',
          label: 'Certificate chain',
          type: 'lines',
          hint: 'As PEM, with any intermediate certificates.',
          when: (v) => v.from === 'text',
        },
        { key: 'key', label: 'Private key', type: 'lines', optional: true, when: (v) => v.from === 'text' },
        { key: 'passphrase', label: 'Passphrase', type: 'password', optional: true },
      ],
      plan: (v) =>
        call<'NewCertificate'>(
          [
            'certificate',
            'set',
            'CHAIN_FILE',
            !!(v.key || v.keyFile) && 'KEY_FILE',
            flag('passphrase-file', v.passphrase && 'PASSPHRASE_FILE'),
          ],
          'PUT',
          '/v1/certificate',
          {
            chain: v.chain || v.chainFile,
            key: v.key || v.keyFile,
            passphrase: v.passphrase || undefined,
          },
        ),
    },
    remove: {
      label: 'Delete',
      title: 'Delete your own certificate',
      role,
      danger: true,
      text: 'The nodes then serve the certificate from the cluster’s certificate authority.',
      plan: () => call(['certificate', 'delete'], 'DELETE', '/v1/certificate'),
    },
    renew: {
      label: 'Renew',
      title: 'Create a new certificate authority',
      role,
      danger: true,
      text: 'It covers all current nodes. Everybody has to install it again, and to reload this page.',
      plan: () => call(['certificate', 'renew'], 'POST', '/v1/certificate/renew'),
    },
  });
