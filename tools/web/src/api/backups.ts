// The backups of all repositories. Listing starts a process on a node, so all views share one list.

import { computed, signal } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import { messageOf, url } from '../format';
import { allVolumes, backupSettings, live, repositories, tasks, vms } from '../state';
import type { Api, Backup } from '../types';
import { base, get, useGet } from './client';

const FRESH_SECONDS = 300;
/** The newest first. */
const listing = signal<{ backups?: Backup[]; errors: string[] }>({ errors: [] });
let listed = '';

/** The VMs and volumes of listed backups that were renamed or deleted since. */
const gone = computed(() => {
  const present = new Set([
    ...vms.value.map((one) => `vm ${one.name}`),
    ...allVolumes.value.map((one) => `volume ${one.name}`),
  ]);
  const owners = (listing.value.backups ?? []).flatMap((one) =>
    one.belongs_to ? [`${one.vm ? 'vm' : 'volume'} ${one.belongs_to}`] : [],
  );
  return [...new Set(owners)].filter((owner) => !present.has(owner)).join();
});

/** Changes whenever the list may have. */
const cause = computed(() =>
  JSON.stringify([
    backupSettings.value,
    base.value,
    gone.value,
    // The settings have the runs of schedules.
    tasks.value
      .filter(
        (task) => /backup|restore|each-vm|standby$/.test(task.kind) && task.kind !== 'scheduled-backup' && task.ended,
      )
      .map((task) => task.number),
  ]),
);

async function list(key: string) {
  listed = key;
  const errors: string[] = [];
  const parts = await Promise.all(
    repositories.value.map(async (repository) => {
      try {
        return (await get<Backup[]>(url`/v1/backups/list?repository=${repository}`)).map((backup) => ({
          ...backup,
          repository,
        }));
      } catch (error) {
        errors.push(`${repository}: ${messageOf(error)}`);
        return [];
      }
    }),
  );
  if (listed === key)
    listing.value = {
      backups: parts
        .flat()
        .reverse()
        .sort((a, b) => b.time - a.time),
      errors,
    };
}

export function useBackups() {
  const period = listing.value.errors.length ? 30 : FRESH_SECONDS;
  const key = cause.value + Math.floor((live.value?.time_ms ?? 0) / 1000 / period);
  useEffect(() => {
    if (backupSettings.value && key !== listed) list(key);
  }, [key]);
  return listing.value;
}

/** Keeps the repositories and schedules up to date. */
export function useBackupSettings() {
  const { data } = useGet<Api['BackupSettings']>('/v1/backups');
  useEffect(() => {
    if (data) backupSettings.value = data;
  }, [data]);
}
