// The shutdown of the whole cluster, and its recovery key.

import { shutdown } from '../state';
import type { Api } from '../types';
import { Copyable } from '../ui/copyable';
import { download } from '../ui/marks';
import { type Action, call, table, UNSEEN } from './action';

const role = 'admin';

/** The ledgers change to the key only when it is stored. */
const storeKey = ({ key, fingerprint, replaces }: Api['ExportedKey']): Action => ({
  label: 'I have stored it',
  title: 'Put the recovery key into use',
  role,
  text: (
    <div class="stack">
      <p>
        Store it outside the cluster.{' '}
        {replaces
          ? `The key that ends in ${replaces} is useless once you confirm.`
          : 'It has no effect until you confirm.'}
      </p>
      <Copyable label="Recovery key" text={key} />
      <button type="button" onClick={() => download('unibody-recovery-key.txt', `${key}\n`)}>
        Download
      </button>
    </div>
  ),
  plan: () =>
    call<'KeyExport'>(['cluster', 'recovery-key', '--confirm', 'FILE'], 'POST', '/v1/recovery-key', {
      confirm: fingerprint,
    }),
});

export const recoveryActions = () =>
  table({
    key: {
      label: 'Export key',
      title: 'Export the recovery key',
      role,
      text: 'Keep it outside the cluster. With this key and a data disk, anybody can read all secrets of the cluster.',
      plan: () => call<'KeyExport'>(['cluster', 'recovery-key'], 'POST', '/v1/recovery-key', { hold: true }),
      followUp: storeKey,
    },
    shutDown: {
      label: 'Shut down cluster',
      title: 'Shut down the cluster',
      role,
      applies: !shutdown.value,
      danger: true,
      confirm: 'shutdown',
      isDone: () => shutdown.value?.phase === 'off',
      text: 'All guests shut down, and all volumes are flushed. The same VMs start again when the servers have restarted.',
      fields: [
        {
          key: 'minutes',
          label: 'Minutes until power may be cut',
          type: 'number',
          min: 1,
          max: 1440,
          value: '5',
          hint: 'Guests that still run are powered off shortly before.',
        },
        { key: 'off', label: 'Power off the servers', type: 'check', value: 'on' },
        { key: 'stay', label: 'Stay down until an admin resumes the cluster', type: 'check' },
      ],
      plan: (v) =>
        call<'ShutdownOrder'>(
          ['cluster', 'shutdown', '--within', `${v.minutes}m`, !!v.off && '--power-off', !!v.stay && '--stay'],
          'PUT',
          '/v1/shutdown',
          { seconds: Number(v.minutes) * 60, power_off: !!v.off, stay: !!v.stay },
        ),
    },
    resume: {
      label: 'Resume cluster',
      title: 'Resume the cluster',
      role,
      applies: !!shutdown.value,
      isDone: UNSEEN,
      text: 'The VMs that ran before the shutdown start again.',
      plan: () => call(['cluster', 'resume'], 'DELETE', '/v1/shutdown'),
    },
  });
