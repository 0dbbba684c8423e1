// The API's types. `npm run check` generates them from the OpenAPI document; what that leaves open is written here.

import type { components } from '../generated/api';

export type Api = components['schemas'];
export type Vm = Api['VmSummary'];
export type Volume = Api['VolumeSummary'];
export type Host = Api['NodeSummary'];
export type Disk = Api['DiskSummary'];
export type Task = Api['TaskSummary'];
export type Role = Api['Role'];

/** What has snapshots and backups. */
export interface Subject {
  kind: 'vm' | 'volume';
  name: string;
}

/** A row of `backup list --json`, with the repository that has it. */
export interface Backup {
  id: string;
  name: string;
  vm: boolean;
  scheduled: boolean;
  time: number;
  data: number;
  added: number;
  repository: string;
  /** The present name of its VM or volume, if this cluster has that. */
  belongs_to?: string;
  /** No schedule will forget it. */
  orphaned?: boolean;
  /** It is incomplete: so many bytes could not be read. */
  lost_bytes?: number;
}

export type Spec = Api['VmSpec'];

export interface VmDetail {
  definition: { spec: Spec; vmm?: string | null };
  process: { vmm?: string; notices?: string[]; status?: { confinement?: { gaps: string[] } | null } } | null;
}

export interface DrillResult {
  status: number;
  html: string;
  certificate: {
    title: string;
    interrupted: string | null;
    rows: { name: string; verdict: string; text: string }[];
    curve: { at: number; iops: number; p99_us: number; bytes_with_one_copy: number }[];
  };
}
