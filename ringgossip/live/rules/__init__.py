"""Routine versions: news of a growing file goes at once to those who want it, and to the rest in batches.

A shared database gets a new version every few seconds. Sending each record to every member would make the
cost of one game grow with the fleet. So its author marks a version as *routine* (`VersionAttributes.anchor`)
if nothing but the content has changed, and such a record is not gossiped:

    author ── at once ──▶ the nodes that want it, and the hub ── once a minute ──▶ all other nodes

Backup holders are among the other nodes, which sets the pace of their copies. Whenever the shortcut is in
doubt, a version is not routine, or is sent to all after all.
"""
