"""Submits a free tenant's backlog and then a paying tenant's document, which overtakes it."""

from documents.tasks import documents_left, submit

TEXT = "\n\n".join(f"Paragraph {number}. " + "Lorem ipsum dolor sit amet. " * 10 for number in range(8))

if __name__ == "__main__":
    free = [submit("hobby", TEXT, is_paid=False) for _ in range(min(60, documents_left("hobby")))]
    submit("acme", TEXT, is_paid=True).result(timeout=120)
    unfinished = sum(handle.status().state != "completed" for handle in free)
    print(f"The paid document is finished, and {unfinished} of {len(free)} free documents are still waiting.")
