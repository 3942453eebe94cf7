import curses, os, signal, time
def show(screen):
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGWINCH])
    # With ncurses' handler, the job would stop again after `bg`, in a race with `fg`.
    signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    screen.timeout(50)
    while screen.getch() != ord('q'):
        screen.erase()
        screen.addstr(screen.getmaxyx()[0] - 1, 0, f'row {screen.getmaxyx()[0]}')
print(os.getpgrp(), file=open('group', 'w'), flush=True)
input()
# ncurses leaves canonical mode before it installs its handler.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])
curses.wrapper(show)
while os.get_terminal_size().lines != 23:
    time.sleep(0.05)
print('last row reserved')
time.sleep(1000)
