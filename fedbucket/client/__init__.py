"""The client's side of a round: check consent, train, add noise, charge the privacy ledger, mask and upload.

Start reading at `rounds`, which lists the steps. The training itself is passed in from `fedbucket.learners`. This
package never imports `fedbucket.aggregator`.
"""
