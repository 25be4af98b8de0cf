"""Mutants of the signals and wake-up chains that real threads wait on."""

from .suite import Suite

WAKEUP_CHAIN = Suite(
    "every waiting thread is woken, but only a few at a time",
    ("tests/unit/runtime/test_wakeups.py", "tests/unit/runtime/test_threads.py"),
    (
        (
            "waiter-queued-after-lane-check",
            "runtime/wakeups.py",
            (
                "        self._waiters.append(waiter)\n"
                "        if self._free and self._take_lane():\n"
                "            self.wake_next()\n"
            ),
            (
                "        if self._take_lane():\n"
                "            self._waiters.append(waiter)\n"
                "            self.wake_next()\n"
                "        else:\n"
                "            self._waiters.append(waiter)\n"
            ),
        ),
        (
            "departed-waiter-leaks-lane",
            "runtime/wakeups.py",
            ("            if waiter.wake():\n                return\n"),
            ("            waiter.wake()\n            return\n"),
        ),
        (
            "wakeup-not-passed-on",
            "runtime/threads.py",
            "                self._chain.wake_next()\n",
            "                pass\n",
        ),
        (
            "stalled-lanes-not-reset",
            "runtime/threads.py",
            "            elif is_stalled:\n                self._chain.reset_lanes()\n",
            "",
        ),
        (
            "stall-ignored-once-set",
            "runtime/threads.py",
            (
                "            if self._is_set:\n                return remaining > 0.0 and self._chain.moved == moved\n"
            ),
            "",
        ),
        (
            "signal-timeout-always-reports-stall",
            "runtime/threads.py",
            "return remaining > 0.0 and self._chain.moved == moved\n",
            "return True\n",
        ),
        (
            "wait-ends-after-first-interval",
            "runtime/threads.py",
            "remaining -= interval",
            "remaining = 0.0",
        ),
        (
            "signal-reused-without-its-wakeup",
            "futures.py",
            "signal._is_reusable = signal._is_woken",
            "signal._is_reusable = True",
        ),
        (
            "signal-reused-after-a-timeout",
            "runtime/threads.py",
            "signal._is_reusable = signal._is_set = False",
            "signal._is_set = False",
        ),
        ("reused-signal-keeps-its-chain", "runtime/threads.py", "            signal._chain = chain\n", ""),
        (
            "interrupt-leaks-lane",
            "runtime/threads.py",
            "        finally:\n            if self._is_woken",
            "        except Exception: raise\n        else:\n            if self._is_woken",
        ),
        (
            "interrupt-leaves-notify-flag-set",
            "runtime/threads.py",
            ("            self.is_marked = False\n            raise\n"),
            "            raise\n",
        ),
        (
            "waiting-flag-set-after-check",
            "runtime/threads.py",
            (
                "            self._waiting = True\n"
                "            if not self._is_set:\n"
                "                is_stalled"
            ),
            (
                "            if not self._is_set:\n"
                "                self._waiting = True\n"
                "                is_stalled"
            ),
        ),
        (
            "reset-creates-surplus-lanes",
            "runtime/wakeups.py",
            (
                "                if len(self._free) < self._width:  # ``reset_lanes`` may have created "
                "surplus lanes\n"
                "                    self._free.append(None)\n"
            ),
            "                self._free.append(None)\n",
        ),
        (
            "waiter-woken-before-set",
            "runtime/threads.py",
            ("            self._is_set = True\n            self._chain.wake(self)"),
            ("            self._chain.wake(self)\n            self._is_set = True"),
        ),
    ),
)

SUITES = (WAKEUP_CHAIN,)
