"""Payment recalls in a running cluster."""


def accept_recall(cluster, transaction_id, amount, note=""):
    """Have ICICI recall a payment to HDFC, and HDFC accept ``amount`` of it. Return the recall's ID."""
    request = "request", transaction_id, "--reason", "wrong-payee", "--note", note
    recall_id = cluster.report("bank", "recall", *request, "--bank", "ICICI")["id"]
    cluster.run("bank", "recall", "accept", recall_id, "--amount", amount, "--bank", "HDFC")
    return recall_id
