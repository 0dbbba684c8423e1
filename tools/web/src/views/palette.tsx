// Ctrl-K: finds any view, object or action.

import { useMemo, useState } from 'preact/hooks';
import { accessActions } from '../actions/access';
import { type Action, isOffered } from '../actions/action';
import { newNetworkAction, nodeActions } from '../actions/hardware';
import { connectAction } from '../actions/history';
import { newReceiverAction } from '../actions/settings';
import { drillAction } from '../actions/tasks';
import { vmActions } from '../actions/vms';
import { storageActions, volumeActions } from '../actions/volumes';
import { capital, compareNames, matcher, sum, url, words } from '../format';
import { openAction } from '../forms/form';
import { go } from '../router';
import { images, may, networks, nodes, vms, volumes } from '../state';
import { closeDialog, openDialog } from '../ui/dialog';
import { PLACES } from './places';
import { settingsTabs } from './settings/page';

interface Hit {
  title: string;
  kind: string;
  open: () => void;
}
const HITS_MAX = 10;

const link = (title: string, kind: string, to: string): Hit => ({
  title,
  kind,
  open() {
    closeDialog();
    go(to);
  },
});
const offered = (actions: Record<string, Action>) =>
  Object.values(actions)
    .filter(isOffered)
    .map((action): Hit => ({ title: action.title, kind: 'Action', open: () => openAction(action) }));

function search(query: string) {
  const parts = words(query.toLowerCase());
  /** The objects whose names are covered best by a word of the query. Only these have their actions made. */
  const best = <T extends { name: string }>(all: T[]) =>
    all
      .map((one) => ({
        one,
        score: sum(parts, (part) => (one.name.toLowerCase().includes(part) ? part.length / one.name.length : 0)),
      }))
      .filter(({ score }) => score)
      .sort((a, b) => b.score - a.score)
      .slice(0, HITS_MAX)
      .map(({ one }) => one);
  const [someVms, someNodes, someVolumes] = [
    best(vms.value),
    best(nodes.value),
    best(volumes.value.concat(images.value)),
  ];
  const matches = matcher(query);
  // The shortest is first, so that a tag that is typed in full comes before those that contain it.
  const tags = [...new Set(vms.value.flatMap((vm) => vm.tags ?? []))].sort(
    (a, b) => a.length - b.length || compareNames(a, b),
  );
  const tagged = vms.value.filter((vm) => !someVms.includes(vm) && vm.tags?.some(matches));
  return [
    PLACES.map(([path, label]) => link(label, 'View', `#/${path}`)),
    someVms.map(({ name }) => link(name, 'VM', url`#/vms/${name}`)),
    tags.map((tag) => link(tag, 'Tag', url`#/vms?q=tag:${tag}`)),
    tagged.map(({ name, tags }) => link(name, `VM · ${tags?.join(', ')}`, url`#/vms/${name}`)),
    someNodes.map(({ name }) => link(name, 'Node', url`#/nodes/${name}`)),
    someVolumes.map(({ name, past }) => link(name, past?.image ? 'Image' : 'Volume', url`#/volumes/${name}`)),
    networks.value.map(({ name }) => link(name, 'Network', '#/networks')),
    settingsTabs().map(([path, label]) => link(label, 'Settings', `#/settings/${path}`)),
    link('Events', 'View', '#/activity/events'),
    may('operator')
      ? [
          link('Create a new VM', 'Action', '#/new-vm'),
          link('Import a VM', 'Action', '#/import-vm'),
          ...someVms.flatMap(({ name }) =>
            ['screen', 'console'].map((tab) => link(`${capital(tab)} of ${name}`, 'View', url`#/vms/${name}/${tab}`)),
          ),
        ]
      : [],
    offered({
      ...storageActions(),
      ...accessActions(),
      network: newNetworkAction(),
      drill: drillAction(),
      connect: connectAction(),
      receiver: newReceiverAction(),
    }),
    [...someVms.map(vmActions), ...someNodes.map(nodeActions), ...someVolumes.map(volumeActions)].flatMap(offered),
  ]
    .flat()
    .filter((hit) => matches(`${hit.title} ${hit.kind}`))
    .slice(0, HITS_MAX);
}

function Palette() {
  const [query, setQuery] = useState('');
  const [at, setAt] = useState(0);
  const hits = useMemo(() => search(query), [query, vms.value]);
  function onKeyDown(event: KeyboardEvent) {
    const move = { ArrowDown: 1, ArrowUp: hits.length - 1, Enter: 0 }[event.key];
    if (move === undefined || !hits.length) return;
    event.preventDefault();
    if (event.key === 'Enter') hits[at]?.open();
    else setAt((at + move) % hits.length);
  }
  return (
    <div class="stack">
      <input
        role="combobox"
        aria-label="Search"
        aria-controls="hits"
        aria-expanded={hits.length > 0}
        aria-activedescendant={hits.length ? `hit${at}` : undefined}
        placeholder="A name, a tag, or an action such as “migrate web”"
        value={query}
        onKeyDown={onKeyDown}
        onInput={(event) => {
          setQuery(event.currentTarget.value);
          setAt(0);
        }}
      />
      <div id="hits" role="listbox" aria-label="Results" hidden={!hits.length}>
        {hits.map((hit, index) => (
          <button
            key={index}
            id={`hit${index}`}
            type="button"
            role="option"
            tabIndex={-1}
            aria-selected={index === at}
            onClick={hit.open}
          >
            <span class="grow">{hit.title}</span>
            <small>{hit.kind}</small>
          </button>
        ))}
      </div>
      {!hits.length && (
        <p class="muted" role="status">
          Nothing matches.
        </p>
      )}
    </div>
  );
}

export const openPalette = () => openDialog('Search', <Palette />);
