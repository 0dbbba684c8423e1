// The entries of the navigation.

import type { IconName } from '../ui/icon';

export const PLACES: [path: string, label: string, icon: IconName][] = [
  ['', 'Overview', 'overview'],
  ['vms', 'VMs', 'vm'],
  ['nodes', 'Nodes', 'node'],
  ['volumes', 'Volumes', 'volume'],
  ['images', 'Images', 'image'],
  ['networks', 'Networks', 'network'],
  ['backups', 'Backups', 'backup'],
  ['drills', 'Drills', 'drill'],
  ['activity', 'Activity', 'activity'],
  ['settings', 'Settings', 'settings'],
];
