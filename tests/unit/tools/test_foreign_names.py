"""Names that other hosts have chosen are printed as text."""

from types import SimpleNamespace

from swarmcache.locating import command as locate

NAME = "node\x1b[2J\nforged"


def test_the_name_of_a_node_cannot_control_the_terminal(monkeypatch, capsys):
    monkeypatch.setattr(locate, "locate", lambda *_: [])
    monkeypatch.setattr(locate, "rank_hosts", lambda _: [SimpleNamespace(node=NAME, size_bytes=1)])

    client = SimpleNamespace(connections=None)
    locate.show_hosts(client, [b"/file"], limit=None, bundle=None, as_json=False)

    assert capsys.readouterr().out == "node\\x1b[2J\\nforged 1\n"
