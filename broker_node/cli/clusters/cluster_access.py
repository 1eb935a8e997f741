"""`mq9 cluster access`: replaces the ACL of a cluster, or of worker processes, with a file.

It must work while a start is refused because of this file. The meta service of a local cluster is
then stopped too, so the file waits in the data directory for the next start.
"""

from broker_node.access.rules.policy import Policy
from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cluster.membership import copied_acl, server_data
from broker_node.maintenance import cluster_files
from mq9.cli.common import output
from mq9.common.files.access_notes import PENDING_FILE
from mq9.common.files.text_files import read_text
from mq9.errors import error


async def run(session: ClusterSession, file: str) -> None:
    """Run the command. Raises INVALID_REQUEST for a file that is empty or has a wrong line."""
    document = read_text(file)
    if not document:
        raise error("INVALID_REQUEST", reason=f"{file} is empty, which would end access control")
    Policy(document)
    files = session.local_files()
    if files is not None and cluster_files.lock_owner(files.root) is None:
        with cluster_files.lock(files.root):
            server_data.write_file(files.root / PENDING_FILE, document)
        text = f"the next start replaces the ACL with {file}"
        output.result({"applied": False}, text, as_json=session.json)
        return
    async with session.client() as client:
        await copied_acl.replace_acl(client, document)
    if files is not None:
        copied_acl.write_digest(files.root, document)
    output.result({"applied": True}, f"{file} has replaced the ACL", as_json=session.json)
