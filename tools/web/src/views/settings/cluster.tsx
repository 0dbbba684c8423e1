// Alerts, certificates, and the settings of the cluster.

import { certificateActions } from '../../actions/access';
import { recoveryActions } from '../../actions/recovery';
import { BALANCING, FULL_DISKS, newReceiverAction, receiverActions, settingActions } from '../../actions/settings';
import { useGet } from '../../api/client';
import { ago, capital, count, date } from '../../format';
import { ActionButton } from '../../forms/menu';
import { live, shutdown, unprotected } from '../../state';
import type { Api } from '../../types';
import { Card, Empty, Facts, Item, Loading } from '../../ui/layout';
import { download, Prose } from '../../ui/marks';

export function Alerts() {
  const { data, error } = useGet<Api['AlertSettings']>('/v1/alerts', 10);
  if (!data) return <Loading error={error} />;
  return (
    <>
      <Card flush title="Receivers" tools={<ActionButton primary action={newReceiverAction()} />}>
        {data.receivers.map(({ name, kind, to, last, failure }) => (
          <Item
            key={name}
            icon="bell"
            tone={failure ? 'bad' : undefined}
            title={name}
            text={`${capital(kind)} to ${to}${last ? ` · last message ${ago(last)}` : ''}${failure ? `\nThe last delivery has failed: ${failure}` : ''}`}
          >
            {Object.values(receiverActions({ name, kind, to })).map((action) => (
              <ActionButton key={action.label} action={action} />
            ))}
          </Item>
        ))}
        {!data.receivers.length && (
          <Empty
            icon="bell"
            title="No alert receivers yet"
            text="Add a mail address or a webhook. It gets one message when something needs attention."
          />
        )}
      </Card>
      <Card flush>
        <Item title="Delay" text={`A condition becomes an alert after ${count(data.delay, 'second')}.`}>
          <ActionButton action={settingActions(data).delay} />
        </Item>
      </Card>
    </>
  );
}

const facts = ({ names, until, fingerprint }: Api['CertificateSummary']) => (
  <Facts of={{ For: names.join(', '), 'Valid until': date(until), 'SHA-256': <code>{fingerprint}</code> }} />
);

export function Certificates() {
  const { data, error } = useGet<Api['Certificates']>('/v1/certificate');
  if (!data) return <Loading error={error} />;
  const { authority, own } = data;
  const { set, remove, renew } = certificateActions();
  return (
    <>
      {authority && (
        <Card
          title="The cluster’s authority"
          tools={
            <>
              <ActionButton action={renew} />
              <button type="button" class="primary" onClick={() => download('unibody-authority.crt', authority.pem)}>
                Download
              </button>
            </>
          }
        >
          <p class="muted">
            <Prose text="Install it as trusted: the browser stops warning, and this page can fail over to another node. It is valid only for the nodes’ names and networks. First compare its fingerprint with `unibody certificate show` on a node." />
          </p>
          {facts(authority)}
          <details>
            <summary>How to install it</summary>
            <Facts
              of={{
                Windows: 'Open the file, and install it under Trusted Root Certification Authorities.',
                macOS: 'Open the file in Keychain Access, and set it to Always Trust.',
                'Linux, Firefox': 'Import it as an authority in the browser’s settings for certificates.',
              }}
            />
          </details>
        </Card>
      )}
      {data.nodes && <Card title="The nodes’ certificate">{facts(data.nodes)}</Card>}
      <Card
        title="Your own certificate"
        tools={
          <>
            {own && <ActionButton action={remove} />}
            <ActionButton action={set} />
          </>
        }
      >
        {own ? (
          facts(own)
        ) : (
          <p class="muted">None is installed. With one that your browsers trust already, nobody needs the authority.</p>
        )}
      </Card>
    </>
  );
}

const Unprotected = () =>
  unprotected.value.length ? (
    <Card title="Gaps in security">
      {unprotected.value.map((text) => (
        <p key={text}>
          <Prose text={capital(text)} />
        </p>
      ))}
    </Card>
  ) : null;

function Recovery() {
  const { key, shutDown, resume } = recoveryActions();
  const end = live.value?.status.recovery_key;
  return (
    <Card flush title="Shutdown and recovery">
      <Item
        title="Shutdown"
        tone={shutdown.value ? 'warn' : undefined}
        text={
          <Prose text={`${shutdown.value?.text ?? 'Stops all VMs in order, so that nothing is rebuilt afterwards'}.`} />
        }
      >
        <ActionButton action={shutDown} />
        <ActionButton primary action={resume} />
      </Item>
      <Item
        title="Recovery key"
        text={`With it, the data disks alone bring the cluster back. ${end ? `The key in use ends in ${end}.` : 'None is in use yet.'}`}
      >
        <ActionButton action={key} />
      </Item>
    </Card>
  );
}

export function ClusterSettings() {
  const settings = useGet<Api['Settings']>('/v1/settings');
  const code = useGet<Api['DefaultCode']>('/v1/settings/code').data?.code;
  const storage = useGet<Api['Storage']>('/v1/settings/storage').data;
  const advice = useGet<Api['Advice']>('/v1/balance').data;
  if (!settings.data) return <Loading error={settings.error} />;
  const timeout = settings.data.vm_timeout;
  const actions = settingActions({ timeout, code, storage: storage?.settings, balance: advice?.balance });
  return (
    <>
      <Card flush title="Cluster">
        <Item
          title="Failover"
          text={`The VMs of an unreachable node restart on other nodes after about ${count(timeout, 'second')}.`}
        >
          <ActionButton action={actions.timeout} />
        </Item>
        {code && (
          <Item title="Redundancy of new volumes" text={code === 'off' ? 'Copies' : `Erasure code ${code}`}>
            <ActionButton action={actions.code} />
          </Item>
        )}
        {storage && (
          <>
            <Item title="Copies of new volumes" text={count(storage.new_copies, 'copy', 'copies')}>
              <ActionButton action={actions.copies} />
            </Item>
            <Item
              title="Snapshots on full disks"
              text={FULL_DISKS[storage.settings.delete_snapshots_early ? 'on' : 'off']}
            >
              <ActionButton action={actions.early} />
            </Item>
          </>
        )}
        {advice && (
          <Item
            title="Balancer"
            text={[BALANCING[advice.balance], ...advice.troubles, advice.next?.text].filter(Boolean).join('\n')}
          >
            <ActionButton action={actions.balance} />
          </Item>
        )}
      </Card>
      <Recovery />
      <Unprotected />
    </>
  );
}
