// What an admin does after the first login.

import { useState } from 'preact/hooks';
import { useGet } from '../../api/client';
import { vms } from '../../state';
import type { Api } from '../../types';
import { Card } from '../../ui/layout';
import { StepItem } from '../../ui/steps';

const KEY = 'unibody.first-steps';

export function FirstSteps() {
  const [isHidden, setHidden] = useState(!!localStorage.getItem(KEY));
  const alerts = useGet<Api['AlertSettings']>(isHidden ? undefined : '/v1/alerts').data;
  const steps = [
    [
      'Trust the certificate',
      'Then this page fails over to another node if one dies.',
      '#/settings/certificate',
      false,
    ],
    [
      'Test an alert',
      'Get a mail or a webhook when something needs attention.',
      '#/settings/alerts',
      !!alerts?.receivers.length,
    ],
    ['Create a VM', 'From a cloud image, an ISO or a disk of your own.', '#/new-vm', vms.value.length > 0],
  ] as const;
  if (!alerts || (steps[1][3] && steps[2][3])) return null;
  return (
    <Card
      flush
      title="First steps"
      tools={
        <button
          type="button"
          class="quiet"
          onClick={() => {
            localStorage.setItem(KEY, 'hidden');
            setHidden(true);
          }}
        >
          Hide
        </button>
      }
    >
      <ol class="steps across">
        {steps.map(([title, text, href, isDone], index) => (
          <StepItem key={title} number={index + 1} isDone={isDone} title={<a href={href}>{title}</a>} text={text} />
        ))}
      </ol>
    </Card>
  );
}
