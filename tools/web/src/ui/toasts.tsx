// Short messages in a corner. Errors and warnings stay until they are dismissed.

import { signal } from '@preact/signals';
import { messageOf, randomId } from '../format';
import { Icon } from './icon';
import { Notice, type Tone } from './marks';

const toasts = signal<{ id: string; tone: Tone; text: string }[]>([]);
const stays = (tone: Tone) => tone === 'bad' || tone === 'warn';

function dismiss(id: string) {
  toasts.value = toasts.value.filter((one) => one.id !== id);
}

export function toast(tone: Tone, text: string) {
  const id = randomId();
  toasts.value = [...toasts.value.filter((one) => stays(one.tone)).slice(-2), { id, tone, text }];
  if (!stays(tone)) setTimeout(() => dismiss(id), 5000);
}

export const complain = (error: unknown) => toast('bad', messageOf(error));

export const Toasts = () => (
  <div class="toasts" aria-live="polite">
    {toasts.value.map(({ id, tone, text }) => (
      <Notice key={id} tone={tone} text={text}>
        <button type="button" class="quiet square" aria-label="Dismiss" onClick={() => dismiss(id)}>
          <Icon name="close" />
        </button>
      </Notice>
    ))}
  </div>
);
