// Alerts, and the settings of the cluster.

import { url } from '../format';
import type { Api } from '../types';
import { Notice } from '../ui/marks';
import { type Action, call, type Field, flag, type Step, table, type Values, type Word } from './action';
import { guarded, stillListed } from './guards';
import { CODES, NAME } from './parts';

const role = 'admin';
const isMail = (v: Values) => v.kind === 'mail';

/** The URL of a webhook is a secret too. */
function channelOf(v: Values): [Word, Api['Channel']] {
  if (v.kind === 'heartbeat') return [['--heartbeat', 'URL'], { heartbeat: v.url }];
  if (v.kind === 'webhook')
    return [
      ['--webhook', 'URL', flag('secret-file', v.secret && 'SECRET_FILE'), flag('webhook-format', v.format)],
      {
        webhook: {
          url: v.url,
          secret: v.secret || undefined,
          format: (v.format || undefined) as Api['Webhook']['format'],
        },
      },
    ];
  return [
    [
      '--mail',
      v.to || 'TO',
      '--sender',
      v.from || 'FROM',
      '--server',
      v.server || 'URL',
      !!v.user && ['--user', v.user, '--password-file', 'PASSWORD_FILE'],
      flag('tls', v.tls),
      flag('certificate', v.certificate && 'CERTIFICATE_FILE'),
    ],
    {
      mail: {
        to: v.to,
        from: v.from,
        server: v.server,
        user: v.user || undefined,
        password: v.password || undefined,
        tls: (v.tls || undefined) as Api['Mail']['tls'],
        certificate: v.certificate || undefined,
      },
    },
  ];
}

export const newReceiverAction = (): Action => ({
  label: 'Create receiver',
  title: 'Create a receiver of alerts',
  role,
  fields: [
    NAME,
    {
      key: 'kind',
      label: 'Kind',
      type: 'cards',
      choices: [
        ['mail', 'Mail\nBy your mail server'],
        ['webhook', 'Webhook\nTeams, Slack, Discord or a pager'],
        ['heartbeat', 'Heartbeat\nCalled each minute while the cluster is up'],
      ],
    },
    { key: 'to', label: 'To', type: 'email', half: true, when: isMail },
    { key: 'from', label: 'From', type: 'email', half: true, when: isMail },
    { key: 'server', label: 'Mail server', placeholder: 'smtps://mail.example.com', when: isMail },
    { key: 'user', label: 'User', optional: true, half: true, when: isMail },
    { key: 'password', label: 'Password', type: 'password', optional: true, half: true, when: isMail },
    { key: 'url', label: 'URL', type: 'url', when: (v) => !isMail(v) },
    {
      key: 'tls',
      label: 'TLS',
      optional: true,
      more: true,
      choices: [
        ['', 'Verify the certificate'],
        ['unverified', 'Accept any certificate'],
        ['off', 'Off'],
      ],
      when: (v) => isMail(v) && !v.user,
    },
    {
      key: 'certificate',
      label: 'Certificate of the server or its authority',
      type: 'attachment',
      optional: true,
      more: true,
      when: (v) => isMail(v) && !v.tls,
    },
    {
      key: 'format',
      label: 'Format',
      optional: true,
      choices: [
        ['', 'By the host of the URL'],
        ['teams', 'Microsoft Teams'],
        ['slack', 'Slack'],
        ['discord', 'Discord'],
        ['json', 'Plain JSON'],
      ],
      when: (v) => v.kind === 'webhook',
    },
    { key: 'secret', label: 'Signing key', type: 'password', optional: true, when: (v) => v.kind === 'webhook' },
  ],
  plan(v) {
    const [flags, channel] = channelOf(v);
    return call<'Channel'>(
      ['alert', 'create', v.name || 'NAME', flags],
      'PUT',
      url`/v1/alerts/receivers/${v.name}`,
      channel,
    );
  },
});

function changeAction({ name, kind, to }: Api['ReceiverSummary']): Action {
  const [{ fields = [], plan }, known] = [newReceiverAction(), { kind, to: kind === 'mail' ? to : '' } as Values];
  return {
    label: 'Replace',
    title: `Replace the settings of ${name}`,
    role,
    text: 'The cluster does not give out the present ones, so enter all again.',
    fields: fields.slice(1).map((field) => ({ ...field, value: known[field.key] })),
    plan: (v, files) => plan({ ...v, name }, files),
  };
}

const sameReceiver = ({ name, kind, to }: Api['ReceiverSummary']) =>
  stillListed<Api['AlertSettings']>(`The receiver ${name}`, '/v1/alerts', ({ receivers }) =>
    receivers.some((one) => one.name === name && one.kind === kind && one.to === to),
  );

export const receiverActions = ({ name, ...present }: Api['ReceiverSummary']) =>
  guarded(sameReceiver({ name, ...present }), {
    test: {
      label: 'Send test',
      title: `Send a test to ${name}`,
      role,
      text: 'Every node sends one, since any of them may have to.',
      plan: () => call(['alert', 'test', name], 'POST', url`/v1/alerts/receivers/${name}/test`),
      result: ({ sent, errors }: Api['AlertTest']) => (
        <>
          {sent.length > 0 && <Notice tone="good" text={`Delivered by ${sent.join(', ')}.`} />}
          {Object.entries(errors).map(([node, why]) => (
            <Notice key={node} tone="bad" text={`Node ${node}: ${why}`} />
          ))}
        </>
      ),
    },
    change: changeAction({ name, ...present }),
    remove: {
      label: 'Delete',
      title: `Delete the receiver ${name}`,
      role,
      danger: true,
      plan: () => call(['alert', 'delete', name], 'DELETE', url`/v1/alerts/receivers/${name}`),
    },
  });

export const acknowledgeAction = ({ key, title, acknowledged, severity }: Api['Condition']): Action => ({
  label: acknowledged ? 'Remind again' : 'Acknowledge',
  title: `${acknowledged ? 'Remind of' : 'Acknowledge'} “${title}”`,
  role,
  applies: severity !== 'notice',
  text: 'Alerts repeat an open condition daily, unless it is acknowledged.',
  plan: () =>
    call<'Acknowledgement'>(['alert', 'acknowledge', key, acknowledged && '--off'], 'PUT', '/v1/alerts/acknowledged', {
      key,
      on: !acknowledged,
    }),
});

export const BALANCING = { on: 'Migrate VMs off busy nodes', advise: 'Only advise, in the events', off: 'Off' };
export const FULL_DISKS = {
  off: 'Snapshots are kept for their time, and overwrites wait',
  on: 'Scheduled and expiring snapshots are deleted early',
};

export function settingActions(present: {
  delay?: number;
  timeout?: number;
  balance?: string;
  code?: string;
  storage?: Api['StorageSettings'];
}) {
  const setting = (what: string, field: Omit<Field, 'key'>, step: (value: string) => Step): Action => ({
    label: 'Change',
    title: `Change ${what}`,
    role,
    fields: [{ key: 'value', ...field }],
    plan: (v) => step(v.value),
  });
  return table({
    delay: setting(
      'the delay of alerts',
      { label: 'Seconds', type: 'number', min: 1, max: 3600, value: present.delay?.toString() },
      (value) =>
        call<'AlertDelay'>(['cluster', 'set', '--alert-delay', value], 'PUT', '/v1/alerts', { delay: Number(value) }),
    ),
    timeout: setting(
      'the time until a failover',
      { label: 'Seconds', type: 'number', min: 6, max: 600, value: present.timeout?.toString() },
      (value) =>
        call<'Settings'>(['cluster', 'set', '--vm-timeout', value], 'PUT', '/v1/settings', {
          vm_timeout: Number(value),
        }),
    ),
    balance: setting(
      'the balancer',
      { label: 'Balancer', choices: Object.entries(BALANCING), value: present.balance },
      (value) =>
        call<'BalanceSetting'>(['cluster', 'set', '--balance', value], 'PUT', '/v1/balance', {
          balance: value as Api['Balancing'],
        }),
    ),
    copies: setting(
      'the copies of new volumes',
      {
        label: 'Copies',
        choices: [['auto', '3 from 12 disks in four failure domains on, otherwise 2'], '1', '2', '3'],
        value: String(present.storage?.copies ?? 'auto'),
      },
      (value) =>
        call<'StorageSettings'>(['cluster', 'set', '--copies', value], 'PUT', '/v1/settings/storage', {
          ...present.storage,
          copies: value === 'auto' ? null : Number(value),
        }),
    ),
    early: setting(
      'what happens to snapshots on full disks',
      {
        label: 'On full disks',
        choices: Object.entries(FULL_DISKS),
        value: present.storage?.delete_snapshots_early ? 'on' : 'off',
      },
      (value) =>
        call<'StorageSettings'>(['cluster', 'set', '--delete-snapshots-early', value], 'PUT', '/v1/settings/storage', {
          ...present.storage,
          delete_snapshots_early: value === 'on',
        }),
    ),
    code: setting(
      'the redundancy of new volumes',
      { label: 'Redundancy', choices: [['off', 'Copies'], ...CODES], value: present.code },
      (value) =>
        call<'DefaultCode'>(['cluster', 'set', '--code', value], 'PUT', '/v1/settings/code', {
          code: value as Api['Code'],
        }),
    ),
  });
}
