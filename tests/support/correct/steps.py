"""An operator who follows docs/how-to/change-a-class.md, and compares the cluster with a plain model."""

import importlib
import io
import sqlite3
import sys
from collections import Counter
from contextlib import closing, redirect_stderr, redirect_stdout

from pyraft import Client
from pyraft.cli.main import main
from tests.support.clusters import WAIT_TIMEOUT, elect, eventually
from tests.support.correct.application import BONUS, draw_class_version, draw_edit, source_of
from tests.support.correct.idioms import SCHEMA
from tests.support.correct.member import Member
from tests.support.edits import with_same_effect
from tests.support.ports import free_ports

_POLL_SECONDS = 0.1


class Operator:
    """A cluster and the steps that change it. The modules of its releases are in ``root``, on ``sys.path``.

    Attributes:
        release, module: The deployed application, as a description and as code.
        sums, class_version: The model of the state.
        backups: The path, the sums and the class version of each backup.
    """

    def __init__(self, root, rng, release, size, code):
        self.root, self.rng = root, rng
        self._modules = []
        self.release, self.module = release, self._publish(release)
        self.sums, self.class_version = Counter(), 1
        self.backups = []
        ports = {f"n{number}": port for number, port in enumerate(free_ports(size), 1)}
        self.members = [Member(root, id, free_ports(1)[0], ports, code) for id in ports]

    def start(self):
        self._start(self.members, self.module)
        self.use()
        self.back_up()

    def close(self):
        for name in self._modules:
            sys.modules.pop(name, None)
        for member in self.members:
            member.stop(crash=True)

    def take_steps(self, count):
        steps = [self.restart_one, self.restart_all, self.restore, self.roll_back]
        steps += [self.deploy_edit, self.deploy_class_version] * 2
        if self.release[0].is_sqlite:
            steps += [self.import_database] * 2
        for step in self.rng.choices(steps, k=count):
            print(f"step: {step.__name__}")
            step()
            self.use()
            self.check_health()

    # Steps

    def restart_one(self):
        self._restart([self.rng.choice(self.members)], self.module)

    def restart_all(self):
        self._restart(self.members, self.module)

    def upgrade_pyraft(self):
        for member in self.members:
            member.code = None
            self._restart([member], self.module)
            self.use()
        self.check_health()

    def deploy_edit(self):
        self._deploy(draw_edit(self.rng, self.release))

    def deploy_class_version(self):
        self._deploy(draw_class_version(self.rng, self.release))
        self.back_up()
        if self.release[-1].is_compatible:
            self.use()
        self._migrate()

    def roll_back(self):
        """Give some or all members a release that no caller uses, and then return to the present one."""
        release = self.rng.choice([draw_edit, draw_edit, draw_class_version])(self.rng, self.release)
        members = self.rng.sample(self.members, self.rng.randint(1, len(self.members)))
        self._roll_out(members, self._publish(release))
        self._roll_out(members, self.module)

    def back_up(self):
        path = self.root / f"{len(self.backups)}.backup"
        self._succeed("backup", path)
        self.backups.append((path, self.sums.copy(), self.class_version))
        return path

    def restore(self):
        path, sums, self.class_version = self.rng.choice(self.backups)
        self.sums = sums.copy()
        self._check_code(path, self.module)
        self._succeed("restore", path, "--yes")
        self._migrate()

    def import_database(self):
        path, amount = self.root / "imported.db", self.rng.randrange(100)
        path.unlink(missing_ok=True)
        with closing(sqlite3.connect(path)) as db, db:
            db.execute(SCHEMA)
            db.execute("INSERT INTO entries VALUES (?, ?)", (self.release[0].sums[0].x, amount))
        self.sums, self.class_version = Counter({0: amount}), 1
        is_stated = self.rng.choice([False, True]) or len(self.release) > 1
        self._succeed("restore", path, "--yes", *["--class-version", 1] * is_stated)
        self._migrate()

    def _publish(self, release):
        name = f"generated_release{len(self._modules)}"
        self._modules.append(name)
        path = self.root / f"{name}.py"
        path.write_text(source_of(release))
        print(f"{path}: {release[-1]}")
        importlib.invalidate_caches()
        module = importlib.import_module(name)
        if len(self._modules) > 1:
            self._declare_edits(module, release, path)
        return module

    def _declare_edits(self, module, release, path):
        """Add the lines that a member would print for a new parameter, or for a command that was rolled back."""
        with path.open("a") as file:
            for version in release:
                kind = with_same_effect(getattr(module, f"App{version.number}"))
                file.write(f"{kind.__name__}.__same_effect__ = {kind.__same_effect__}\n")

    def _deploy(self, release):
        module = self._publish(release)
        self._roll_out(self.rng.sample(self.members, len(self.members)), module)
        self.release, self.module = release, module

    def _roll_out(self, members, module):
        self._check_code(self.back_up(), module)
        for member in members:
            self._restart([member], module)
            self.check_health()
            self.use(is_rolling=True)

    def _restart(self, members, module):
        for member in members:
            crash = self.rng.random() < 0.4
            print(f"{'crash' if crash else 'stop'} {member.id}, and start it with {module.__name__}")
            member.stop(crash)
        if len(members) < len(self.members) and self.rng.random() < 0.3:
            self.use(is_rolling=True)
        self._start(members, module)

    def _start(self, members, module):
        for member in members:
            member.start(module)
        if all(member.server for member in self.members):
            elect(member.server.raft for member in self.members)

    def _migrate(self):
        if pending := len(self.release) - self.class_version:
            self.check_health()
            self._succeed("migrate")
            self.sums[0] += pending * BONUS
            self.class_version += pending

    # Checks

    def use(self, is_rolling=False):
        """Call most commands with all that the deployed release offers, and compare the results with the model."""
        module, version = self.module, self.release[-1]
        positions = range(len(version.sums))
        with Client([member.clients for member in self.members], timeout=WAIT_TIMEOUT) as client:
            for position in self.rng.sample(positions, len(positions) - 1):
                units, size = self.rng.randint(1, 9), self.rng.choice(list(module.Size))
                order = module.Order(units, size, *self.rng.choices([0, 1], k=version.fields))
                extras = self.rng.choices([0, 1], k=version.parameters)
                self.sums[position] += self.class_version * (units + size.value + sum(extras))
                result = client.call(getattr(module.App, f"add{position}"), order, *extras).result()
                assert result == self.sums[position]
            if is_rolling:  # The member that answers may have more sums, and another type of report.
                found = client.call(module.App.sums).result()[: len(positions)]
            else:
                found = client.call(module.App.report).result().sums
        assert found == [self.sums[position] for position in positions]

    def check_health(self):
        try:
            eventually(lambda: self._run("status", "--strict")[0] == 0, pause=_POLL_SECONDS)
        except AssertionError:
            raise AssertionError(f"pyraft status --strict: {self._run('status', '--strict')[1]}") from None
        if len(self.members) > 1:
            code, output = self._run("verify")
            # The guide lets a rollout continue while members have different attributes.
            assert code == 0 or (code == 1 and "different attributes" in output), f"pyraft verify: {output}"

    def _check_code(self, backup, module):
        self._succeed("check", backup, "--fsm", f"{module.__name__}:App")

    def _succeed(self, *arguments):
        print("pyraft", *arguments)
        code, output = self._run(*arguments)
        assert code == 0, f"pyraft {arguments[0]}: {output}"

    def _run(self, command, *arguments):
        if command != "check":
            arguments += ("--servers", ",".join(member.clients for member in self.members))
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            return main([command, *map(str, arguments)]), output.getvalue()
