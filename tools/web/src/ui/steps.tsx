// One of several numbered steps, in a list of the class `steps`.

import type { ComponentChildren } from 'preact';
import { Icon } from './icon';

export const StepItem = ({
  number,
  isDone,
  title,
  text,
  children,
}: {
  number: number;
  isDone?: boolean;
  title: ComponentChildren;
  text: string;
  children?: ComponentChildren;
}) => (
  <li>
    <span class={`mark ${isDone ? 'good' : 'busy'}`}>
      {isDone ? (
        <>
          <Icon name="check" />
          <span class="unseen">Done</span>
        </>
      ) : (
        number
      )}
    </span>
    <div class="grow stack">
      <div>
        <strong>{title}</strong>
        <p class="muted">{text}</p>
      </div>
      {children}
    </div>
  </li>
);
