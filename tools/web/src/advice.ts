// The API advises commands and flags. This names the page's controls instead. What the page cannot do keeps its command.

/** The beginning of each command, and its place in the page. `$1` is the word that follows the command. The first match counts. */
const PLACES: Record<string, string> = {
  status: 'Overview',
  top: 'Volumes',
  events: 'Activity › Events',
  'alert create': 'Settings › Alerts › Create receiver',
  'alert list': 'Settings › Alerts',
  'backup list': 'Backups',
  'backup schedule': 'Backups',
  'backup create': 'VMs › $1 › Back up',
  'backup claim': 'Settings › Repositories › Claim',
  'backup verify': 'Backups › Verify',
  'backup delete': 'Backups › Delete',
  'backup prune': 'Settings › Repositories › Free space',
  'backup disconnect': 'Settings › Repositories › Disconnect',
  'certificate set': 'Settings › Certificate › Install certificate',
  'certificate renew': 'Settings › Certificate › Renew',
  'cluster set --operator-import-hosts': 'Settings › Users › Change',
  'cluster set --operator-networks': 'Settings › Users › Change',
  'cluster recovery-key': 'Settings › Cluster › Export key',
  'cluster resume': 'Settings › Cluster › Resume cluster',
  'disk list': 'Nodes',
  'disk add': 'Nodes › Add disk',
  'disk fail': 'Nodes › $1 › Take out of service',
  'disk return': 'Nodes › $1 › Return to service',
  'disk remove --lost': 'Nodes › $1 › Give up its data',
  'disk remove': 'Nodes › $1 › Remove disk',
  'drill node': 'Drills › Start drill',
  'image list': 'Images',
  'image create': 'Images › Create image',
  'image delete': 'Images › $1 › Delete',
  'network list': 'Networks',
  'network create': 'Networks › Create network',
  'network set --storage': 'Networks › $1 › Set rights',
  'network set --plain-tunnel': 'Networks › $1 › Set rights',
  'network set --strict': 'Networks › $1 › Turn strict on',
  'network set': 'Networks › $1 › Change',
  'node list': 'Nodes',
  'node drain --off': 'Nodes › $1 › Stop draining',
  'node drain': 'Nodes › $1 › Drain',
  'node maintenance --off': 'Nodes › $1 › End maintenance',
  'node maintenance': 'Nodes › $1 › Begin maintenance',
  'node fail-over': 'Nodes › $1 › Fail over',
  'node set': 'Nodes › $1 › Set memory',
  'node remove': 'Nodes › $1 › Remove',
  'snapshot list': '$1 › Snapshots and backups',
  'snapshot restore': '$1 › Snapshots and backups › $2 › Restore',
  'snapshot delete': '$1 › Snapshots and backups › $2 › Delete',
  'snapshot schedule': '$1 › Snapshots and backups › Schedule snapshots',
  'standby list': 'Backups',
  'standby follow --lag-max': 'Backups › $1 › Set allowed lag',
  'standby follow': 'Backups › Follow VM',
  'standby fail-over': 'Backups › $1 › Fail over',
  'standby hand-over': 'VMs › $1 › Hand over',
  'standby delete': 'Backups › $1 › Delete',
  'standby sync': 'Backups › $1 › Update now',
  'standby test': 'Backups › $1 › Test',
  'task list': 'Activity',
  'task show': 'Activity',
  'task cancel': 'Activity › Cancel task',
  'token create': 'Settings › Tokens › Create token',
  'token delete': 'Settings › Tokens › Delete',
  'user reset': 'Settings › Users › Reset login',
  'vm list': 'VMs',
  'vm status': 'VMs › $1',
  'vm console': 'VMs › $1 › Console',
  'vm create': 'VMs › New VM',
  'vm import': 'VMs › Import VM',
  'vm edit': 'VMs › $1 › Definition',
  'vm set': 'VMs › $1 › Definition',
  'vm swap': 'VMs › $1 › Definition',
  'vm add-volume': 'VMs › $1 › Add volume',
  'vm delete': 'VMs › $1 › Delete',
  'vm kill': 'VMs › $1 › Power off',
  'vm limit': 'VMs › $1 › Cap CPU and network',
  'vm migrate --cancel': 'VMs › $1 › End the migration',
  'vm pause': 'VMs › $1 › Pause',
  'vm reboot': 'VMs › $1 › Restart',
  'vm rename': 'VMs › $1 › Rename',
  'vm resume': 'VMs › $1 › Resume',
  'vm start': 'VMs › $1 › Start',
  'vm stop': 'VMs › $1 › Shut down',
  'volume list': 'Volumes',
  'volume clone': 'Volumes › $1 › Clone',
  'volume delete': 'Volumes › $1 › Delete',
  'volume rename': 'Volumes › $1 › Rename',
  'volume resize': 'Volumes › $1 › Grow',
  'volume set': 'Volumes › $1 › Change redundancy',
  'volume salvage --acknowledge': 'Volumes › $1 › Acknowledge the loss',
  'volume salvage': 'Volumes › $1 › Salvage',
  'volume verify': 'Volumes › $1 › Compare copies',
};
/** No form has these, unless a place above says so. */
const ONLY_TYPED = ['--older', '--acknowledge'];

const FLAGS: [RegExp, string][] = [
  [/ unless it has --replace/, ' unless it goes over the VM'],
  [/ with --(name|password-file)\b/g, ''],
  [/with --new-macs/, 'without “Keep its MAC addresses”'],
  [/use --copies/, 'set the copies in “Redundancy” to'],
  [/with --copies (\d)/, 'with $1 copies'],
  [/or `--code (\S+)`/, 'or the code $1'],
  [/say --format/gi, 'set “Format” to'],
  [/or --format/g, 'or to'],
  [/give that to --known-hosts FILE/, 'put that into “Keys of the server”'],
  [/--publish:/, 'Published ports:'],
  [/--ssh-key:/, 'Public SSH keys:'],
  [/and add --force/, 'and confirm that in the form'],
  [/give --disk-size at/, 'make “Disk” at'],
];

function placeOf(command: string) {
  const all = command.replaceAll("'", '').split(' ');
  const [, place] =
    Object.entries(PLACES).find(
      ([start]) =>
        start.split(' ').every((word, at) => (word.startsWith('--') ? all.includes(word) : all[at] === word)) &&
        ONLY_TYPED.every((word) => !all.includes(word) || start.includes(word)),
    ) ?? [];
  const names = command.replaceAll("'", '').replace(' --is-volume', '').split(' --')[0].split(' ').slice(2);
  const part = (text: string) =>
    text[0] === '$' ? names[Number(text[1]) - 1]?.replace(/^(NAME|DISK|VM|NODE)$/, '') : text;
  return place?.split(' › ').map(part).filter(Boolean).join(' › ');
}

export function inPageWords(text: string) {
  const named = text.replace(/(\b[Rr]un )?`unibody ([^`]+)`/g, (whole, verb, command) => {
    const place = placeOf(command);
    const value = /--(?:to|vmm|mtu|code|copies|network|traffic) ([^-\s]\S*)/.exec(command)?.[1];
    return place
      ? `${verb ? (verb[0] === 'R' ? 'Use ' : 'use ') : ''}“${place}”${value ? ` (choose ${value})` : ''}`
      : whole;
  });
  return FLAGS.reduce((result, [flag, words]) => result.replace(flag, words), named);
}
