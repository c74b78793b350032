"""The command table. A command's module is imported only when the command runs.

To add a command, write a click command called `<name>_command` and add a row here. The row repeats the
one-line summary so that `ringgossip --help` imports no command module. A command that only calls the verb of
the same name needs nothing but a row with the module `ringgossip.cli.verb`.
"""

import difflib
import importlib

import click

from ringgossip import __version__

# task -> name -> (module, summary), in the order in which a new user needs them.
GROUPS = {
    "Get started": {
        "start": ("ringgossip.cli.start", "create a cluster, share folders, and run the peer"),
        "join": ("ringgossip.cli.join", "join a cluster with a token, and run the peer"),
        "stop": ("ringgossip.cli.stop", "stop the local peer, and report what stayed behind"),
        "demo": ("ringgossip.cli.demo", "run five peers and a writer on this machine, and check them"),
        "help": ("ringgossip.cli.help", "show a page of the manual, or list its pages"),
    },
    "Run a node": {
        "peer": ("ringgossip.cli.peer", "run this node's peer until SIGTERM"),
        "config": ("ringgossip.cli.config", "show, check or import a configuration"),
        "export": (
            "ringgossip.cli.export",
            "print files for systemd, docker, kubernetes, Prometheus and others",
        ),
        "link": ("ringgossip.cli.link", "tunnel to the local peer (run by other peers through ssh)"),
    },
    "Publish and fetch": {
        "publish": ("ringgossip.cli.artifacts", "publish a file, and optionally wait for copies"),
        "commit": ("ringgossip.cli.commit", "send the changes in a mirror with --commits as one save"),
        "wait": ("ringgossip.cli.wait", "wait until a file is here, and print its path"),
        "artifacts": ("ringgossip.cli.artifacts", "list the artifacts and their holders"),
        "versions": ("ringgossip.cli.history", "list the available versions of a name"),
        "rollback": ("ringgossip.cli.history", "publish an older version's content as the next version"),
        "collected": ("ringgossip.cli.collected", "show the merged databases of all games"),
        "sync": ("ringgossip.cli.artifacts", "copy artifacts to nodes now, and report the outcome"),
    },
    "Free space, or give a machine back": {
        "withdraw": ("ringgossip.cli.artifacts", "unlist an artifact of this node; files stay"),
        "expire": ("ringgossip.cli.verb", "delete everywhere what a mirrored folder no longer has"),
        "pin": ("ringgossip.cli.pins", "exempt an artifact from expiry and `keep:`"),
        "unpin": ("ringgossip.cli.pins", "undo `pin`"),
        "offload": ("ringgossip.cli.space", "delete a file once other nodes have verified their copies"),
        "gc": ("ringgossip.cli.space", "show disk usage, and remove unlisted and damaged copies"),
        "drain": ("ringgossip.cli.artifacts", "copy under-replicated artifacts to other nodes"),
    },
    "See what happens": {
        "status": ("ringgossip.cli.status", "show the local peer's health, and a summary"),
        "top": ("ringgossip.cli.top", "show the whole cluster, live"),
        "members": ("ringgossip.cli.members", "list the cluster's nodes and their state"),
        "transfers": ("ringgossip.cli.transfers", "show current downloads and uploads"),
        "watch": ("ringgossip.cli.watch", "print events as they happen"),
        "explain": ("ringgossip.cli.artifacts", "explain why a node has, lacks or will get an artifact"),
        "doctor": ("ringgossip.cli.doctor", "diagnose this node, and suggest fixes"),
        "reachability": ("ringgossip.cli.verb", "ask other members to connect to this node"),
        "simulate": ("ringgossip.cli.simulate", "run a simulated cluster, and check its promises"),
    },
    "Manage members": {
        "init": ("ringgossip.cli.authority", "create a cluster: its authority and gossip key"),
        "enroll": ("ringgossip.cli.authority", "write the credentials of one node"),
        "token": ("ringgossip.cli.authority", "print the join token, or make one with other rights"),
        "extend": ("ringgossip.cli.extend", "move the end of a token, without touching its machines"),
        "revoke": ("ringgossip.cli.retire", "revoke a node's credentials, or a token"),
        "retire": ("ringgossip.cli.retire", "unlist everything a removed node published"),
        "rotate-keys": ("ringgossip.cli.authority", "give all members a new gossip key"),
    },
}
COMMANDS = {name: row for group in GROUPS.values() for name, row in group.items()}


class LazyGroup(click.Group):
    """A click group that imports a command's module on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module = importlib.import_module(COMMANDS[cmd_name][0])
        written = getattr(module, f"{cmd_name.replace('-', '_')}_command", None)
        command: click.Command = written or module.command_of(cmd_name)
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
        width = max(map(len, COMMANDS))
        for task, group in GROUPS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), sentence) for name, (_, sentence) in group.items()])


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    no_args_is_help=False,
    invoke_without_command=True,
)
@click.version_option(__version__, prog_name="ringgossip")
@click.pass_context
def app(context: click.Context) -> None:
    """Send checkpoints and other files between your machines, with no server.

    Your programs keep using ordinary folders. To get checkpoints from trainer A to worker B, and its SQLite
    or JSON Lines files ("games") back:

    \b
      A$ ringgossip start --mirror models=./checkpoints --deliver games=./games
      B$ ringgossip join @join.token --deliver models=./checkpoints --share games=./games

    For any other folder, choose a name of your own: --share dataset=./data on one machine, and --deliver
    dataset=./data on the others.
    """
    if context.invoked_subcommand is None:
        click.echo(context.get_help())
