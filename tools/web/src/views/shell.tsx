// What surrounds every view: the navigation, and the state of the connection.

import { useErrorBoundary, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { useBackupSettings } from '../api/backups';
import { originsOf, unreachable } from '../api/follow';
import { logOut } from '../api/logout';
import { capital, messageOf } from '../format';
import { route } from '../router';
import { isOld, live, me, nodes, openTasks, problems } from '../state';
import { closeDialog, Dialogs } from '../ui/dialog';
import { Brand, Icon } from '../ui/icon';
import { Missing, Page } from '../ui/layout';
import { Notice } from '../ui/marks';
import { Toasts } from '../ui/toasts';
import { Activity } from './activity';
import { BackupList } from './backups';
import { Drills } from './drills';
import { GuestFiles } from './files';
import { NetworkList } from './networks';
import { AllNodes, NodePage } from './nodes/page';
import { ReplaceDisk } from './nodes/replace';
import { Overview } from './overview/page';
import { openPalette } from './palette';
import { PLACES } from './places';
import { Settings } from './settings/page';
import { ImportVm } from './vms/import';
import { VmList } from './vms/list';
import { NewVm } from './vms/new';
import { VmPage } from './vms/page';
import { Remote } from './vms/remote';
import { ImageList, VolumeList, VolumePage } from './volumes';

function View() {
  const [place = '', name = '', tab = '', part = ''] = route.value;
  const [error] = useErrorBoundary((cause) => reportError(cause));
  if (error) return <Notice tone="bad" text={`This view cannot be shown: ${messageOf(error)}`} />;
  switch (place) {
    case '':
      return <Overview />;
    case 'vms':
      return name ? <VmPage name={name} tab={tab} /> : <VmList />;
    case 'new-vm':
      return <NewVm />;
    case 'import-vm':
      return <ImportVm />;
    case 'files':
      return <GuestFiles key={`${tab}/${part}`} kind={name} name={tab} at={part} />;
    case 'window':
      return (
        <Page title={name}>
          <Remote name={name} kind={tab} />
        </Page>
      );
    case 'nodes':
      if (tab === 'replace') return <ReplaceDisk name={name} uuid={part} />;
      return name ? <NodePage name={name} /> : <AllNodes />;
    case 'volumes':
      return name ? <VolumePage name={name} /> : <VolumeList />;
    case 'images':
      return <ImageList />;
    case 'networks':
      return <NetworkList />;
    case 'backups':
      return <BackupList />;
    case 'drills':
      return <Drills id={name} />;
    case 'activity':
      return <Activity tab={name} />;
    case 'settings':
      return <Settings tab={name} />;
    default:
      return <Missing name={place} up={['#/', 'Overview']} />;
  }
}

function Connection() {
  const { status, time_ms } = live.value ?? {};
  const others = nodes.value.filter((node) => node.name !== status?.node && originsOf(node).length);
  if (!isOld.value)
    return (
      <Notice
        tone="bad"
        text={
          !status?.confirmed &&
          `Node ${status?.node} has no majority. This is the last state that it knows, and nothing can be changed.`
        }
      />
    );
  const old = `This data is stale: it is from ${new Date(time_ms ?? 0).toLocaleTimeString('en-GB')}.`;
  if (!unreachable.value) return <Notice tone="warn" text={`${old} Looking for a node that answers…`} />;
  return (
    <Notice
      tone="bad"
      text={`${old} No node can be reached.${others.length ? ' If this browser does not trust their certificate yet, open one yourself:' : ''}`}
    >
      {others.map((node) => (
        <a key={node.name} class="button" href={`${originsOf(node)[0]}/${location.hash}`}>
          Open {node.name}
        </a>
      ))}
    </Notice>
  );
}

function Navigation() {
  const [isUnfolded, setUnfolded] = useState(false);
  const place = (route.value[0] ?? '').replace(/.*-vm/, 'vms');

  const counts: Record<string, number> = { '': problems.value.length, activity: openTasks.value.length };
  return (
    <header class={isUnfolded ? 'side unfolded' : 'side'}>
      <Brand />
      <button type="button" class="search" aria-keyshortcuts="Control+K" onClick={openPalette}>
        <Icon name="search" />
        <span class="grow">Search</span>
        <kbd>Ctrl K</kbd>
      </button>
      <button
        type="button"
        class="quiet square fold"
        aria-label="Menu"
        aria-expanded={isUnfolded}
        onClick={() => setUnfolded(!isUnfolded)}
      >
        <Icon name="menu" />
      </button>
      <nav aria-label="Main">
        {PLACES.map(([path, label, icon]) => (
          <a
            key={path}
            href={`#/${path}`}
            aria-current={path === place ? 'page' : undefined}
            onClick={() => setUnfolded(false)}
          >
            <Icon name={icon} />
            <span class="grow">{label}</span>
            {counts[path] > 0 && (
              <span class={`tally ${path ? 'busy' : 'warn'}`}>
                {counts[path]}
                <span class="unseen"> open</span>
              </span>
            )}
          </a>
        ))}
      </nav>
      <div class="who">
        <div class="grow">
          <strong>{me.value?.name}</strong>
          <small>
            {capital(me.value?.role ?? '')} · via {live.value?.status.node}
          </small>
        </div>
        <button type="button" class="quiet square" aria-label="Log out" title="Log out" onClick={logOut}>
          <Icon name="out" />
        </button>
      </div>
    </header>
  );
}

export function Shell() {
  const main = useRef<HTMLElement>(null);
  const [place, name] = route.value;
  // A change of tabs keeps the focus.
  const view = ['settings', 'activity'].includes(place) ? place : `${place}/${name}`;
  useBackupSettings();
  useLayoutEffect(() => {
    closeDialog();
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [view]);
  useLayoutEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (event.key !== 'k' || !(event.ctrlKey || event.metaKey) || event.defaultPrevented) return;
      event.preventDefault();
      if (!document.querySelector('dialog')) openPalette();
    };
    addEventListener('keydown', onKey);
    return () => removeEventListener('keydown', onKey);
  }, []);
  return (
    <div class={place === 'window' ? 'alone' : 'shell'}>
      {place !== 'window' && <Navigation />}
      <main ref={main} tabIndex={-1} class={isOld.value ? 'stack old' : 'stack'}>
        <Connection />
        <View key={view} />
      </main>
      <Dialogs />
      <Toasts />
    </div>
  );
}
