"""The command table. A command's module is imported only when the command runs.

To add a command, write a click command called `<name>_command` and add a row here. The row repeats the
one-line summary so that `ringgossip --help` imports no command module.
"""

import difflib
import importlib

import click

from ringgossip import __version__

# name -> (module, summary), in the order in which a new user needs them.
COMMANDS = {
    "init": ("ringgossip.cli.authority", "create a cluster: its authority and gossip key"),
    "enroll": ("ringgossip.cli.authority", "write the credentials of one node"),
    "token": ("ringgossip.cli.authority", "print a line that makes machines members"),
    "join": ("ringgossip.cli.peer", "become a member by a token, and run the peer"),
    "peer": ("ringgossip.cli.peer", "run this node's peer until SIGTERM"),
    "publish": ("ringgossip.cli.artifacts", "share a file, and wait for copies of it"),
    "wait": ("ringgossip.cli.artifacts", "wait until a file is here, and print its path"),
    "artifacts": ("ringgossip.cli.artifacts", "show what exists, and who holds it"),
    "versions": ("ringgossip.cli.history", "list the available versions of a name"),
    "rollback": ("ringgossip.cli.history", "publish an older version's content as the next version"),
    "collected": ("ringgossip.cli.collected", "show the one database of all games"),
    "withdraw": ("ringgossip.cli.artifacts", "end what this node published; files stay"),
    "pin": ("ringgossip.cli.pins", "exempt an artifact from expiry and `keep:`"),
    "unpin": ("ringgossip.cli.pins", "undo `pin`"),
    "offload": ("ringgossip.cli.space", "delete a file once other nodes have verified their copies"),
    "gc": ("ringgossip.cli.space", "show what takes the space, and remove unlisted and damaged copies"),
    "retire": ("ringgossip.cli.authority", "end what a node published that is gone for good"),
    "revoke": ("ringgossip.cli.authority", "shut a node out everywhere, now: its credentials end"),
    "rotate-keys": ("ringgossip.cli.authority", "give all members a new gossip key"),
    "members": ("ringgossip.cli.status", "show which nodes are there"),
    "sync": ("ringgossip.cli.artifacts", "bring artifacts to nodes now, and say what became of each"),
    "drain": ("ringgossip.cli.artifacts", "copy what only this node holds to others"),
    "transfers": ("ringgossip.cli.status", "show what is being received and sent now"),
    "top": ("ringgossip.cli.status", "show the whole cluster, live"),
    "status": ("ringgossip.cli.status", "say how the local peer is, and what to do"),
    "doctor": ("ringgossip.cli.doctor", "look at all that could be wrong, and say what to do"),
    "explain": ("ringgossip.cli.artifacts", "say why a node has, lacks or will get an artifact"),
    "watch": ("ringgossip.cli.status", "print events as they happen"),
    "link": ("ringgossip.cli.link", "connect another peer to the local one; it comes by ssh"),
    "demo": ("ringgossip.cli.demo", "run five peers and a writer on this machine, and check them"),
    "simulate": ("ringgossip.cli.simulate", "run a simulated cluster, and check what was promised"),
    "export": ("ringgossip.cli.export", "print files for systemd, docker, kubernetes, Prometheus and others"),
    "config": ("ringgossip.cli.config", "show, check or import a configuration"),
    "help": ("ringgossip.cli.help", "show a page of the manual, or list its pages"),
}


class LazyGroup(click.Group):
    """A click group that imports a command's module on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module = importlib.import_module(COMMANDS[cmd_name][0])
        command: click.Command = getattr(module, f"{cmd_name.replace('-', '_')}_command")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name not in COMMANDS and not name.startswith("-"):
            close = difflib.get_close_matches(name, COMMANDS, n=1)
            hint = f"; did you mean {close[0]!r}?" if close else ""
            raise click.UsageError(f"there is no command {name!r}{hint}", ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, sentence) for name, (_, sentence) in COMMANDS.items()])


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    no_args_is_help=False,
    invoke_without_command=True,
)
@click.version_option(__version__, prog_name="ringgossip")
@click.pass_context
def app(context: click.Context) -> None:
    """Replicate games, models and training arrays between peers, with no leader."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help())
