// The filter of the list of VMs. All that it lets through can be selected at once, so a tag must not match by a part.

import { words } from '../../format';
import type { Vm } from '../../types';

export const addressesOf = (vm: Vm) => (vm.nics ?? []).flatMap((nic) => nic.address ?? nic.ip ?? nic.reported ?? []);
const bareAddressesOf = (vm: Vm) => addressesOf(vm).map((address) => address.split('/')[0]);

interface Term {
  matches: (vm: Vm) => boolean;
  /** How the word was understood, if it is not searched for as a part of a text. */
  meaning?: string;
}

const has = (text: string, part: string) => text.toLowerCase().includes(part.toLowerCase());

/** The values that a word names. Case matters only where it tells two of them apart. */
const namedBy = (word: string, values: string[]) =>
  values.includes(word) ? [word] : [...new Set(values)].filter((one) => one.toLowerCase() === word.toLowerCase());

function termOf(word: string, all: Vm[], nodes: string[]): Term {
  const exactly = (meaning: string, wanted: string[], valuesOf: (vm: Vm) => string[]): Term => ({
    meaning: `${meaning} ${wanted.join(' or ')}`,
    matches: (vm) => valuesOf(vm).some((value) => wanted.includes(value)),
  });
  const tagsOf = (vm: Vm) => vm.tags ?? [];
  const nodeOf = (vm: Vm) => (vm.node ? [vm.node] : []);
  if (word.startsWith('tag:')) return exactly('with the tag', [word.slice('tag:'.length)], tagsOf);
  if (word.startsWith('node:')) return exactly('on the node', [word.slice('node:'.length)], nodeOf);

  const tags = namedBy(word, all.flatMap(tagsOf));
  if (tags.length) return exactly('with the tag', tags, tagsOf);
  const hosts = namedBy(word, nodes);
  if (hosts.length) return exactly('on the node', hosts, nodeOf);
  const addresses = namedBy(word, all.flatMap(bareAddressesOf));
  if (addresses.length) return exactly('with the address', addresses, bareAddressesOf);

  if (word.startsWith('name:')) return { matches: (vm) => has(vm.name, word.slice('name:'.length)) };
  return { matches: (vm) => has(`${vm.name} ${vm.node ?? ''} ${addressesOf(vm).join(' ')}`, word) };
}

/** The VMs that match all words of a filter, and a sentence about the words that are matched exactly. */
export function filterVms(filter: string, all: Vm[], nodes: string[]) {
  const terms = words(filter).map((word) => termOf(word, all, nodes));
  const meanings = terms.flatMap((term) => term.meaning ?? []);
  return {
    found: all.filter((vm) => terms.every((term) => term.matches(vm))),
    explanation:
      meanings.length > 0 && `Only VMs ${meanings.join(' and ')}. To search in names, write name: before a word.`,
  };
}
