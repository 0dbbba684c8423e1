// Starts the page, and chooses between the login and the console.

import { render } from 'preact';
import { token } from './api/client';
import { follow, unreachable } from './api/follow';
import { startSession } from './api/session';
import { sending } from './api/uploads';
import { route, startRouter } from './router';
import { hasData, me } from './state';
import { Loading } from './ui/layout';
import { Gate, Invitation, Login } from './views/login';
import { Shell } from './views/shell';

function App() {
  if (route.value[0] === 'invitation') return <Invitation code={route.value.slice(1).join('/')} />;
  if (!token.value) return <Login />;
  if (!hasData.value || !me.value)
    return (
      <Gate title="Connecting">
        <Loading error={unreachable.value} />
      </Gate>
    );
  return <Shell />;
}

startRouter();
startSession();
follow();
addEventListener('beforeunload', (event) => {
  if (sending.value.length) event.preventDefault();
});
render(<App />, document.getElementById('app') as HTMLElement);
